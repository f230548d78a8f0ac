//! Tests use this to build the extreme values of a schema, in protobuf or JSON: one text or list is as long as fits.

use bytes::Bytes;
use prost::encoding::encode_varint;

use super::{Case, is_long_form, known};

/// This many named elements are within the limits of most calls.
const NAMED_ELEMENTS: usize = 10_000;

/// The number of empty elements in a list that is not tested at its limit.
const SHORTENED_ELEMENTS: usize = 30_000;

/// Space for the length prefixes around the large part, which grow with it.
const SLACK_BYTES: usize = 64;

/// A type of a schema.
#[derive(Clone)]
pub(super) enum Shape {
    Text,
    /// A number, a flag or an enum.
    Scalar,
    List(Box<Shape>),
    Map(Box<Shape>),
    Record(Vec<(Key, Shape)>),
}

/// The name and the number of a field.
pub(super) type Key = (String, u32);

/// How requests are encoded, and what their limits are.
#[derive(Clone, Copy)]
pub(super) struct Format {
    pub(super) is_json: bool,
    pub(super) bytes_max: usize,
    /// The numbers of empty elements to try, as far as they fit.
    pub(super) counts: &'static [usize],
}

/// A value, with one part whose size is chosen when it is encoded.
#[derive(Clone)]
enum Sample {
    Text(&'static str),
    LongText,
    Scalar,
    /// A list or a map with one element, or with many.
    Elements {
        element: Box<Sample>,
        is_map: bool,
        are_many: bool,
    },
    Record(Vec<(Key, Sample)>),
}

/// A sample, the path to its large part, and that part's maximum number of characters or elements.
struct Extreme {
    path: String,
    sample: Sample,
    size_max: usize,
}

/// Returns a request for each text and each list of a shape.
pub(super) fn cases(name: &str, target: &str, shape: &Shape, format: Format) -> Vec<Case> {
    let case = |Extreme { path, sample, size_max }| {
        let body = Box::new(move || format.largest(&sample, size_max));
        Case { name: format!("{name} {path}"), target: target.to_owned(), body }
    };
    extremes(shape, format, 0).into_iter().map(case).collect()
}

/// Returns the encoding of a value in which only names are set.
pub(super) fn plain(shape: &Shape, format: Format) -> Bytes {
    format.largest(&ordinary(shape, ""), 0)
}

fn extremes(shape: &Shape, format: Format, depth: usize) -> Vec<Extreme> {
    // Nested parts are shortened: there are many, and they would take most of the time. So would JSON's maps.
    let is_shortened = !is_long_form() && (depth > 1 || format.is_json && matches!(shape, Shape::Map(_)));
    match shape {
        Shape::Scalar => Vec::new(),
        Shape::Text => {
            let size_max = if is_shortened { 256 << 10 } else { usize::MAX };
            vec![Extreme { path: String::new(), sample: Sample::LongText, size_max }]
        }
        Shape::List(element) | Shape::Map(element) => {
            let is_map = matches!(shape, Shape::Map(_));
            let wrap = |element, are_many| Sample::Elements { element: Box::new(element), is_map, are_many };
            let many = |(element, size_max)| Extreme {
                path: format!("[{size_max}]"),
                sample: wrap(element, true),
                size_max,
            };
            let counts = format.counts.iter().filter(|count| !is_shortened || **count < usize::MAX);
            let counts =
                counts.map(|count| (empty(element), if is_shortened { SHORTENED_ELEMENTS } else { *count }));
            let own = counts.chain([(ordinary(element, "name"), NAMED_ELEMENTS)]).map(many);
            let inner = extremes(element, format, depth + 1).into_iter();
            own.chain(inner.map(|inner| Extreme { sample: wrap(inner.sample, false), ..inner })).collect()
        }
        Shape::Record(fields) => {
            let of_field = |(key, field): &(Key, Shape)| {
                let within = |Extreme { path, sample, size_max }| {
                    let mut others = names(fields);
                    others.retain(|(other, _)| other != key);
                    others.push((key.clone(), sample));
                    Extreme { path: format!(".{}{path}", key.0), sample: Sample::Record(others), size_max }
                };
                extremes(field, format, depth + 1).into_iter().map(within).collect::<Vec<_>>()
            };
            fields.iter().flat_map(of_field).collect()
        }
    }
}

fn ordinary(shape: &Shape, field: &str) -> Sample {
    match shape {
        Shape::Text => Sample::Text(known(field).unwrap_or_default()),
        Shape::Record(fields) => Sample::Record(names(fields)),
        _ => empty(shape),
    }
}

fn names(fields: &[(Key, Shape)]) -> Vec<(Key, Sample)> {
    let texts = fields.iter().filter(|(_, shape)| matches!(shape, Shape::Text));
    texts.filter_map(|(key, _)| Some((key.clone(), Sample::Text(known(&key.0)?)))).collect()
}

fn empty(shape: &Shape) -> Sample {
    match shape {
        Shape::Text => Sample::Text(""),
        Shape::Scalar => Sample::Scalar,
        _ => Sample::Record(Vec::new()),
    }
}

impl Format {
    fn largest(self, sample: &Sample, size_max: usize) -> Bytes {
        let encode =
            |size| if self.is_json { json(sample, size).into_bytes() } else { protobuf(sample, 0, size) };
        let (one, two) = (encode(1).len(), encode(2).len());
        encode(size_max.min((self.bytes_max - one - SLACK_BYTES) / (two - one).max(1))).into()
    }
}

fn json(sample: &Sample, size: usize) -> String {
    match sample {
        Sample::Text(text) => format!("{text:?}"),
        Sample::LongText => format!("\"{}\"", "x".repeat(size)),
        Sample::Scalar => "0".to_owned(),
        Sample::Elements { element, is_map, are_many } => {
            let (element, count) = (json(element, size), if *are_many { size } else { 1 });
            if !is_map {
                return format!("[{}{element}]", format!("{element},").repeat(count - 1));
            }
            let entries: Vec<_> = (0..count).map(|key| format!("\"{key:06}\":{element}")).collect();
            format!("{{{}}}", entries.join(","))
        }
        Sample::Record(fields) => {
            let fields: Vec<_> =
                fields.iter().map(|((name, _), it)| format!("{name:?}:{}", json(it, size))).collect();
            format!("{{{}}}", fields.join(","))
        }
    }
}

/// Encodes a field with this number, or with 0 a whole message.
fn protobuf(sample: &Sample, number: u32, size: usize) -> Vec<u8> {
    let delimited = |number: u32, content: Vec<u8>| {
        let mut field = Vec::new();
        encode_varint(u64::from(number << 3 | 2), &mut field);
        encode_varint(content.len() as u64, &mut field);
        if number == 0 { content } else { [field, content].concat() }
    };
    match sample {
        Sample::Text(text) => delimited(number, text.as_bytes().to_vec()),
        Sample::LongText => delimited(number, vec![b'x'; size]),
        Sample::Scalar => Vec::new(),
        Sample::Elements { element, is_map, are_many } => {
            let count = if *are_many { size } else { 1 };
            let entry = |key: usize| {
                let key = delimited(1, format!("{key:06}").into_bytes());
                delimited(number, [key, protobuf(element, 2, size)].concat())
            };
            match (&**element, is_map) {
                (_, true) if count <= NAMED_ELEMENTS => (0..count).flat_map(entry).collect(),
                (_, true) => entry(0).repeat(count),
                (Sample::Scalar, false) => delimited(number, vec![0; count]),
                (_, false) => protobuf(element, number, size).repeat(count),
            }
        }
        Sample::Record(fields) => {
            let fields: Vec<_> = fields.iter().map(|((_, number), it)| protobuf(it, *number, size)).collect();
            delimited(number, fields.concat())
        }
    }
}
