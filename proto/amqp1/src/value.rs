//! Reads and checks encoded values in place.

#![allow(
    clippy::inline_always,
    reason = "a message takes some sixty values, and calls would double their cost"
)]

/// How deeply values may be nested. A described value is one level.
const DEPTH_MAX: usize = 32;

/// The most values within one, beyond its number of bytes. The elements of an array may take no bytes at all.
pub(crate) const EMPTY_VALUES_MAX: usize = 1_024;

/// An encoded value whose extent is known. Only [`Self::count_values`] checks the values inside it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Value<'a> {
    /// The format code.
    pub code: u8,
    /// The bytes after the code and the size. A described value has its descriptor and its value here.
    pub payload: &'a [u8],
}

/// The elements of a list or an array, or the alternating keys and values of a map.
#[derive(Debug, Clone, Default)]
pub struct Elements<'a> {
    /// The format code that the elements of an array share.
    code: Option<u8>,
    count: usize,
    rest: &'a [u8],
}

impl Default for Value<'_> {
    /// Returns null.
    fn default() -> Self {
        Self { code: 0x40, payload: &[] }
    }
}

impl<'a> Value<'a> {
    /// Takes the first value off some bytes. `None` if it is cut off, or has an unknown format.
    #[inline(always)]
    pub fn take(rest: &mut &'a [u8]) -> Option<Self> {
        let whole = *rest;
        match *rest.split_off_first()? {
            0 => Some(Self { code: 0, payload: rest.split_off(..described_bytes(whole)? - 1)? }),
            code => Self::take_as(code, rest),
        }
    }

    #[inline(always)]
    fn take_as(code: u8, rest: &mut &'a [u8]) -> Option<Self> {
        let length = match code {
            0x40..=0x45 => 0,
            0x50..=0x56 => 1,
            0x60 | 0x61 => 2,
            0x70..=0x74 => 4,
            0x80..=0x84 => 8,
            0x94 | 0x98 => 16,
            0xa0 | 0xa1 | 0xa3 | 0xb0 | 0xb1 | 0xb3 | 0xc0 | 0xc1 | 0xd0 | 0xd1 | 0xe0 | 0xf0 => {
                take_size(code, rest)?
            }
            _ => return None,
        };
        Some(Self { code, payload: rest.split_off(..length)? })
    }

    /// Counts this value and all within it. `None` if a size or a count is wrong, or they are nested too deeply.
    #[must_use]
    pub fn count_values(self) -> Option<usize> {
        let count_max = self.payload.len() + EMPTY_VALUES_MAX;
        let mut remaining = count_max;
        self.check(DEPTH_MAX, &mut remaining).map(|()| count_max - remaining)
    }

    #[inline(always)]
    fn check(self, depth: usize, remaining: &mut usize) -> Option<()> {
        *remaining = remaining.checked_sub(1)?;
        if matches!(self.code, 0 | 0xc0..) {
            self.check_inside(depth.checked_sub(1)?, remaining)
        } else {
            Some(())
        }
    }

    fn check_inside(self, depth: usize, remaining: &mut usize) -> Option<()> {
        if self.code == 0 {
            return self.described()?.1.check(depth, remaining);
        }
        let mut elements = self.elements()?;
        while elements.count > 0 {
            elements.next()?.check(depth, remaining)?;
        }
        elements.rest.is_empty().then_some(())
    }

    /// Whether this is null.
    #[must_use]
    pub const fn is_null(self) -> bool {
        self.code == 0x40
    }

    /// Reads a boolean.
    #[must_use]
    pub const fn boolean(self) -> Option<bool> {
        match (self.code, self.payload) {
            (0x41, _) | (0x56, [1]) => Some(true),
            (0x42, _) | (0x56, [0]) => Some(false),
            _ => None,
        }
    }

    /// Reads an unsigned integer of any width.
    #[must_use]
    #[inline(always)]
    pub fn unsigned(self) -> Option<u64> {
        matches!(self.code, 0x43 | 0x44 | 0x50 | 0x52 | 0x53 | 0x60 | 0x70 | 0x80)
            .then(|| big_endian(self.payload))
    }

    /// Reads an integer of any type, if it fits.
    #[must_use]
    pub fn integer(self) -> Option<i64> {
        if !matches!(self.code, 0x51 | 0x54 | 0x55 | 0x61 | 0x71 | 0x81) {
            return self.unsigned()?.try_into().ok();
        }
        let padding = 64 - 8 * self.payload.len();
        Some((big_endian(self.payload) << padding).cast_signed() >> padding)
    }

    /// Reads a float or a double.
    #[must_use]
    pub fn float(self) -> Option<f64> {
        match self.code {
            0x72 => Some(f32::from_be_bytes(self.payload.try_into().ok()?).into()),
            0x82 => Some(f64::from_bits(big_endian(self.payload))),
            _ => None,
        }
    }

    /// Reads a timestamp, in milliseconds since the Unix epoch.
    #[must_use]
    pub fn timestamp(self) -> Option<i64> {
        (self.code == 0x83).then(|| big_endian(self.payload).cast_signed())
    }

    /// Reads a binary.
    #[must_use]
    pub fn binary(self) -> Option<&'a [u8]> {
        matches!(self.code, 0xa0 | 0xb0).then_some(self.payload)
    }

    /// Reads a string or a symbol.
    #[must_use]
    pub fn text(self) -> Option<&'a str> {
        matches!(self.code, 0xa1 | 0xb1 | 0xa3 | 0xb3).then(|| str::from_utf8(self.payload).ok())?
    }

    /// Splits a described value into its descriptor and its value.
    #[must_use]
    #[inline(always)]
    pub fn described(self) -> Option<(Self, Self)> {
        let mut rest = (self.code == 0).then_some(self.payload)?;
        Some((Self::take(&mut rest)?, Self::take(&mut rest)?))
    }

    /// Whether this descriptor is the given one, in either of its forms.
    #[must_use]
    pub fn is_descriptor(self, code: u64, name: &str) -> bool {
        self.unsigned().map_or_else(|| self.text() == Some(name), |own| own == code)
    }

    /// Returns the elements of a list or an array. Those of an array lose their descriptor.
    #[must_use]
    #[inline(always)]
    pub fn list(self) -> Option<Elements<'a>> {
        match self.code {
            0x45 => Some(Elements::default()),
            0xc0 | 0xd0 | 0xe0 | 0xf0 => self.elements(),
            _ => None,
        }
    }

    /// Returns the first fields of a list. Those that it omits are null.
    #[must_use]
    #[inline(always)]
    pub fn fields<const N: usize>(self) -> Option<[Self; N]> {
        let mut elements = self.list().filter(|elements| elements.code.is_none())?;
        let mut fields = [Self::default(); N];
        for field in fields.iter_mut().take(elements.count) {
            *field = Self::take(&mut elements.rest)?;
        }
        Some(fields)
    }

    /// Returns the keys and values of a map.
    #[must_use]
    pub fn map(self) -> Option<impl Iterator<Item = (Self, Self)> + Clone> {
        let mut elements = self.is_map().then(|| self.elements())??;
        Some(std::iter::from_fn(move || Some((elements.next()?, elements.next()?))))
    }

    /// Returns the value of a map's key, which is a string or a symbol.
    #[must_use]
    pub fn get(self, name: &str) -> Option<Self> {
        self.map()?.find(|(key, _)| key.text() == Some(name)).map(|(_, value)| value)
    }

    const fn is_map(self) -> bool {
        matches!(self.code, 0xc1 | 0xd1)
    }

    #[inline(always)]
    fn elements(self) -> Option<Elements<'a>> {
        let mut rest = self.payload;
        let count = take_size(self.code, &mut rest).filter(|count| !self.is_map() || count % 2 == 0)?;
        // Some encoders give an empty array no constructor.
        let has_constructor = self.code >= 0xe0 && !rest.is_empty();
        let code = if has_constructor { Some(take_constructor(&mut rest)?) } else { None };
        Some(Elements { code, count, rest })
    }
}

impl<'a> Iterator for Elements<'a> {
    type Item = Value<'a>;

    #[inline(always)]
    fn next(&mut self) -> Option<Value<'a>> {
        self.count = self.count.checked_sub(1)?;
        match self.code {
            Some(code) => Value::take_as(code, &mut self.rest),
            None => Value::take(&mut self.rest),
        }
    }
}

/// Returns the size of the described value that some bytes begin with.
fn described_bytes(whole: &[u8]) -> Option<usize> {
    let mut rest = whole;
    Value::take_as(take_constructor(&mut rest)?, &mut rest).map(|_| whole.len() - rest.len())
}

/// Skips descriptors, which must be scalars, and returns the format code.
fn take_constructor(rest: &mut &[u8]) -> Option<u8> {
    for _ in 0..DEPTH_MAX {
        match *rest.split_off_first()? {
            0 => Value::take_as(*rest.split_off_first().filter(|code| **code < 0xc0)?, rest)?,
            code => return Some(code),
        };
    }
    None
}

/// Takes a size or a count, whose width depends on the format code.
#[inline(always)]
fn take_size(code: u8, rest: &mut &[u8]) -> Option<usize> {
    big_endian(rest.split_off(..if code & 0x10 == 0 { 1 } else { 4 })?).try_into().ok()
}

#[inline(always)]
fn big_endian(bytes: &[u8]) -> u64 {
    match *bytes {
        [byte] => byte.into(),
        [a, b, c, d] => u32::from_be_bytes([a, b, c, d]).into(),
        _ => bytes.iter().fold(0, |number, byte| (number << 8) | u64::from(*byte)),
    }
}
