//! Converts between released and live types, field by field.

use std::fmt::Debug;

/// Converts a value whose two forms are the [`Same`] type, or one of which is [`Frozen`]. `None` if the other form has
/// no such value.
pub trait Convert<To, How> {
    fn convert(self) -> Option<To>;
}

pub enum Same {}

pub enum Frozen {}

/// Returns the live form of a released command, key or record.
pub fn thaw<Live>(released: impl Convert<Live, Frozen>) -> Live {
    released.convert().expect("every released value has a live form")
}

/// Returns the released form of a live value; `None` if it is newer than the release.
pub fn freeze<Released>(live: impl Convert<Released, Frozen>) -> Option<Released> {
    live.convert()
}

/// Returns the released form of the outcome of a released command.
pub fn freeze_outcome<Released>(live: impl Convert<Released, Frozen> + Clone + Debug) -> Released {
    let shown = live.clone();
    live.convert().unwrap_or_else(|| unreachable!("a released command has the outcome {shown:?}"))
}

impl<T> Convert<T, Same> for T {
    fn convert(self) -> Option<T> {
        Some(self)
    }
}

impl<From: Convert<To, Frozen>, To> Convert<Vec<To>, Frozen> for Vec<From> {
    fn convert(self) -> Option<Vec<To>> {
        self.into_iter().map(Convert::convert).collect()
    }
}

impl<From: Convert<To, Frozen>, To> Convert<Option<To>, Frozen> for Option<From> {
    fn convert(self) -> Option<Option<To>> {
        self.map_or(Some(None), |value| value.convert().map(Some))
    }
}

impl<From: Convert<To, Frozen>, To> Convert<Box<To>, Frozen> for Box<From> {
    fn convert(self) -> Option<Box<To>> {
        From::convert(*self).map(Box::new)
    }
}

impl<A: Convert<C, Frozen>, B: Convert<D, Frozen>, C, D> Convert<(C, D), Frozen> for (A, B) {
    fn convert(self) -> Option<(C, D)> {
        Some((self.0.convert()?, self.1.convert()?))
    }
}

/// Defines a released type, and its conversions from and to the type of the same name in `live`.
///
/// The variants under `only released` have no live twin. The fields under `only live` have no released twin, and get
/// the given values. The arms under `thaw` and `freeze` come before the generated ones. The conversions are inline, so
/// that only the programs that call them compile them.
macro_rules! frozen {
    (
        $(#[$attribute:meta])*
        struct $name:ident { $($field:ident: $type:ty),* $(,)? }
        $(only live { $($added:ident: $value:expr),* })?
    ) => {
        #[derive(Clone, PartialEq, Eq)]
        $(#[$attribute])*
        pub struct $name { $(pub $field: $type),* }

        frozen!(@ struct $name => live::$name { $($field)* } [] [$($($added: $value,)*)?]);
        frozen!(@ struct live::$name => $name { $($field)* } [$($($added: _,)*)?] []);
    };
    (@ struct $from:ty => $to:ty { $($field:ident)* } [$($dropped:tt)*] [$($added:tt)*]) => {
        impl Convert<$to, Frozen> for $from {
            #[inline]
            fn convert(self) -> Option<$to> {
                type To = $to;
                let Self { $($field,)* $($dropped)* } = self;
                Some(To { $($field: $field.convert()?,)* $($added)* })
            }
        }
    };
    (
        $(#[$attribute:meta])*
        enum $name:ident $(
            {$(
                $variant:ident $({ $($field:ident: $type:ty),* $(,)? })? $(($($part:ident: $part_type:ty),*))?,
            )*}
            $(only released { $($released:tt)* })?
        )+
        $(thaw [$($thaw:tt)*])?
        $(freeze [$($freeze:tt)*])?
    ) => {
        #[derive(Clone, PartialEq, Eq)]
        $(#[$attribute])*
        pub enum $name {$(
            $($variant $({ $($field: $type),* })? $(($($part_type),*))?,)*
            $($($released)*)?
        )+}

        frozen!(@ enum $name => live::$name [$($($thaw)*)?] $($($variant $({ $($field)* })? $(($($part)*))?,)*)+);
        frozen!(@ enum live::$name => $name [$($($freeze)*)?] $($($variant $({ $($field)* })? $(($($part)*))?,)*)+);
    };
    (@ enum $from:ty => $to:ty [$($arms:tt)*] $($variant:ident $({ $($field:ident)* })? $(($($part:ident)*))?,)*) => {
        impl Convert<$to, Frozen> for $from {
            #[inline]
            fn convert(self) -> Option<$to> {
                type To = $to;
                Some(match self {
                    $($arms)*
                    $(Self::$variant $({ $($field),* })? $(($($part),*))? => {
                        To::$variant $({ $($field: $field.convert()?),* })? $(($($part.convert()?),*))?
                    })*
                })
            }
        }
    };
}
