//! Makes the largest requests of every API from the tables of their fields.

use std::ptr;

use bytes::BufMut as _;

use crate::{
    ELEMENTS_MAX, Uuid,
    apis::{APIS, Api},
    shape::{Field, Kind, STRING_BYTES_MAX},
};

/// The types of resources that the elements of a long array take in turn: topic, group and broker.
const RESOURCE_TYPES: [u8; 3] = [2, 32, 4];

/// A request in which one array, if any, has as many elements as fit.
pub struct Largest {
    api: &'static Api,
    version: i16,
    /// The array, and its number among the request's arrays.
    array: Option<(&'static Field, usize)>,
    names: Names,
}

/// The kind of names in a request. The other strings name something that exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Names {
    /// Each element of the array has names of its own.
    Distinct,
    /// All elements are equal, and the strings beside the array are as long as possible.
    LongBeside,
    /// The strings of the array are distinct, and as long as possible. Without an array, all are.
    LongWithin,
}

/// The name and the id of a topic that exists. Groups and all else get the same name.
#[derive(Clone, Copy)]
pub struct Known<'a> {
    /// The name.
    pub name: &'a str,
    /// The topic id.
    pub id: Uuid,
}

struct Writer<'a> {
    request: &'a Largest,
    known: Known<'a>,
    out: Vec<u8>,
    count: usize,
    /// The element of the long array that is being written.
    index: Option<usize>,
    is_flexible: bool,
}

/// Returns the requests for the newest version of each API, or for the oldest.
#[must_use]
pub fn largest_requests(are_oldest: bool) -> Vec<Largest> {
    let mut requests = Vec::new();
    for api in APIS {
        let (version, mut arrays) =
            (*if are_oldest { api.versions.start() } else { api.versions.end() }, Vec::new());
        find_arrays(api.shape, version, &mut arrays);
        requests.push(Largest { api, version, array: None, names: Names::LongWithin });
        for array in arrays.into_iter().zip(0..).map(Some) {
            let all = [Names::Distinct, Names::LongBeside, Names::LongWithin];
            let has_strings = |(array, _): (&Field, _)| has_strings(array, version);
            let useful =
                all.into_iter().filter(|names| *names != Names::LongWithin || array.is_some_and(has_strings));
            requests.extend(useful.map(|names| Largest { api, version, array, names }));
        }
    }
    requests
}

fn find_arrays(fields: &'static [Field], version: i16, arrays: &mut Vec<&'static Field>) {
    for field in present(fields, version) {
        arrays.extend(matches!(field.kind, Kind::Values(_) | Kind::Structures(_)).then_some(field));
        if let Kind::Structure(inner) | Kind::Structures(inner) = field.kind {
            find_arrays(inner, version, arrays);
        }
    }
}

fn has_strings(field: &Field, version: i16) -> bool {
    match field.kind {
        Kind::Fixed(_) => false,
        Kind::String | Kind::Bytes => true,
        Kind::Values(element) => has_strings(element, version),
        Kind::Structure(inner) | Kind::Structures(inner) => {
            present(inner, version).any(|field| has_strings(field, version))
        }
    }
}

fn present(fields: &'static [Field], version: i16) -> impl Iterator<Item = &'static Field> {
    fields.iter().filter(move |field| field.tag.is_none() && field.is_in(version))
}

impl Largest {
    /// Says which request it is.
    #[must_use]
    pub fn name(&self) -> String {
        let array = self.array.map_or(String::new(), |(_, number)| format!(" in array {number}"));
        format!("{:?} {}: {:?}{array}", self.api.key, self.version, self.names)
    }

    /// Returns its frame, without the length.
    #[must_use]
    pub fn frame(&self, known: Known<'_>, bytes_max: usize) -> Vec<u8> {
        let measure = |count| {
            let frame = self.write(known, count);
            (frame.len(), crate::extent(&frame).expect("it has the shape of its API").elements)
        };
        let ((bytes, elements), (more_bytes, more_elements)) = (measure(0), measure(1));
        // The array's count grows by up to three bytes.
        let by_bytes = (bytes_max - bytes - 3) / (more_bytes - bytes).max(1);
        self.write(known, by_bytes.min((ELEMENTS_MAX - elements) / (more_elements - elements).max(1)))
    }

    fn write(&self, known: Known<'_>, count: usize) -> Vec<u8> {
        let is_flexible = self.api.key.request_header_version(self.version) >= 2;
        let mut writer = Writer { request: self, known, out: Vec::new(), count, index: None, is_flexible };
        writer.out.put_i16(self.api.key as i16);
        writer.out.put_i16(self.version);
        // The correlation id and an empty client id, followed by tagged fields like a structure.
        writer.out.put_bytes(0, 6);
        writer.structure(&[]);
        writer.structure(self.api.shape);
        writer.out
    }

    fn is_long(&self, field: &Field) -> bool {
        self.array.is_some_and(|(array, _)| ptr::eq(array, field))
    }
}

impl Writer<'_> {
    fn structure(&mut self, fields: &'static [Field]) {
        let is_beside = fields.iter().any(|field| self.request.is_long(field));
        present(fields, self.request.version).for_each(|field| self.value(field, is_beside));
        self.out.extend(self.is_flexible.then_some(0_u8));
    }

    fn value(&mut self, field: &'static Field, is_beside: bool) {
        let names = self.request.names;
        let distinct = self.index.filter(|_| names != Names::LongBeside);
        match field.kind {
            Kind::Fixed(1) => self.out.push(match self.index {
                Some(index) => RESOURCE_TYPES[index % RESOURCE_TYPES.len()],
                None => (names == Names::LongBeside).into(),
            }),
            // With `acks` of 0, there would be no answer.
            Kind::Fixed(2) => self.out.put_i16(1),
            Kind::Fixed(16) => self.out.put_u128(self.known.id.as_u128() + distinct.unwrap_or(0) as u128),
            Kind::Fixed(bytes) => self.out.put_uint(distinct.unwrap_or(0) as u64, bytes),
            Kind::String | Kind::Bytes => {
                let mut text =
                    distinct.map_or_else(|| self.known.name.to_owned(), |index| format!("{index:05}"));
                let is_long = match names {
                    Names::Distinct => false,
                    Names::LongBeside => is_beside,
                    Names::LongWithin => self.index.is_some() || self.request.array.is_none(),
                };
                text.push_str(&"x".repeat(if is_long { STRING_BYTES_MAX - text.len() } else { 0 }));
                self.length(text.len(), if matches!(field.kind, Kind::String) { 2 } else { 4 });
                self.out.extend(text.as_bytes());
            }
            Kind::Structure(fields) => self.structure(fields),
            Kind::Values(element) => self.array(field, |writer| writer.value(element, false)),
            Kind::Structures(fields) => self.array(field, |writer| writer.structure(fields)),
        }
    }

    fn array(&mut self, field: &Field, element: impl Fn(&mut Self)) {
        if !self.request.is_long(field) {
            self.length(1, 4);
            return element(self);
        }
        self.length(self.count, 4);
        for index in 0..self.count {
            self.index = Some(index);
            element(self);
        }
        self.index = None;
    }

    fn length(&mut self, length: usize, fixed_bytes: usize) {
        if self.is_flexible {
            prost::encoding::encode_varint(length as u64 + 1, &mut self.out);
        } else {
            self.out.put_uint(length as u64, fixed_bytes);
        }
    }
}
