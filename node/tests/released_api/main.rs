//! Compiles a use of every released Rust item, so that a change that would break a program fails the build.
//!
//! A listing has a block for each module, which it calls `this`, and a line for each item. `_` is a type that has no
//! public path. `cargo xtask record-api` writes the listing of a release; no line of one may change afterwards.
#![allow(warnings, clippy::all, clippy::restriction, reason = "the uses only have to compile")]

/// Turns a line of a listing into the code that a program may have. Generic items begin with `for [parameters]
/// [predicates]`.
macro_rules! api {
    (for $parameters:tt $predicates:tt $($item:tt)+) => { api!(@ $parameters $predicates $($item)+); };

    (use $name:ident) => { const _: () = { use this::$name; }; };
    (type $name:ident = $same:ty) => { const _: fn(Option<&this::$name>) -> Option<&$same> = |value| value; };
    (const $path:path: $type:ty) => { const _: fn() = || { has_type!($path, $type); }; };
    (impl $type:ty: $($traits:tt)+) => {
        const _: fn() = || {
            fn implements<T: ?Sized + $($traits)+>() {}
            implements::<$type>();
        };
    };
    (trait $name:ident $([$($member:tt)+])*) => {
        const _: () = {
            #[derive(Debug)]
            struct Implementation;
            impl this::$name for Implementation { $($($member)+)* }
        };
    };

    // A pattern without `..` compiles exactly where a full literal does.
    (@ [$($parameters:tt)*] [$($predicates:tt)*] struct $name:ident $fields:tt $(: $($traits:tt)+)?) => {
        const _: () = {
            fn check<$($parameters)*>(value: &this::$name<$($parameters)*>) where $($predicates)* {
                let pattern!([$name] $fields) = value;
                field_types!(value [$name] $fields);
            }
        };
        $(api!(impl this::$name: $($traits)+);)?
    };
    (@ [$($parameters:tt)*] [$($predicates:tt)*] enum $name:ident
        { $($variant:ident $fields:tt),* $(, .. $($is_open:literal)?)? } $(: $($traits:tt)+)?
    ) => {
        const _: () = {
            fn check<$($parameters)*>(value: &this::$name<$($parameters)*>) where $($predicates)* {
                match value {
                    $(pattern!([$name $variant] $fields) => field_types!(value [$name $variant] $fields),)*
                    $(_ => { $($is_open)? })?
                }
            }
        };
        $(api!(impl this::$name: $($traits)+);)?
    };

    (@ $parameters:tt $predicates:tt async fn $($path:ident)::+ ($($inputs:tt)*) -> $output:ty) => {
        api!(@ $parameters $predicates fn $($path)::+ ($($inputs)*) -> impl Future<Output = $output>);
    };
    (@ [$($parameters:tt)*] [$($predicates:tt)*]
        const_fn $($path:ident)::+ ($($input:ident: $type:ty),*) -> $($output:tt)+
    ) => {
        api!(@ [$($parameters)*] [$($predicates)*] fn $($path)::+ ($($input: $type),*) -> $($output)+);
        const _: () = {
            const fn check<$($parameters)*>($($input: $type),*) where $($predicates)* {
                let value: $($output)+ = $($path)::+($($input),*);
                std::mem::forget(value);
            }
        };
    };
    (@ [$($parameters:tt)*] [$($predicates:tt)*]
        fn $($path:ident)::+ ($($input:ident: $type:ty),*) -> $($output:tt)+
    ) => {
        const _: () = {
            fn check<$($parameters)*>($($input: $type),*) where $($predicates)* {
                has_type!($($path)::+($($input),*), $($output)+);
            }
        };
    };

    ($first:ident $($item:tt)+) => { api!(@ [] [] $first $($item)+); };
}

macro_rules! pattern {
    ([$($path:ident)+] { $($field:tt: $type:ty),* }) => { this$(::$path)+ { $($field: _),* } };
    ([$($path:ident)+] $some_fields:tt) => { this$(::$path)+ { .. } };
}

macro_rules! field_types {
    ($value:ident $path:tt { $(..)? }) => { () };
    ($value:ident [$($path:ident)+] { $field:tt: $type:ty $(, $($others:tt)+)? }) => {{
        if let this$(::$path)+ { $field: field, .. } = $value {
            has_type!(field, &$type);
        }
        field_types!($value [$($path)+] { $($($others)+)? })
    }};
}

/// Within an `Option`, no coercion hides a change of the type.
macro_rules! has_type {
    ($value:expr, impl $($bound:tt)+) => { let _: &dyn $($bound)+ = &$value; };
    ($value:expr, $type:ty) => {
        let value = Some($value);
        let _: Option<$type> = value;
    };
}

include!("88e3fe2f.txt");
