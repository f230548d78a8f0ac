//! The attribute [`macro@boxed`].
//!
//! `async-trait` and `async-recursion` also box, but give each reference a lifetime with an outlives bound. rustc does
//! not cache proofs of `Send` under such bounds, and repeating them took most of the time of checking the service.

use proc_macro::TokenStream;
use quote::ToTokens as _;
use syn::{
    FnArg, ItemFn, Lifetime, Pat, Receiver, ReturnType, Stmt, TypeReference,
    parse::Nothing,
    parse_macro_input, parse_quote,
    visit_mut::{self, VisitMut},
};

/// Makes an `async fn` return a boxed `dyn Future + Send`, at the cost of an allocation for each call.
///
/// A plain `async fn` is compiled again in every crate that awaits it, and checked again in every future that contains
/// it. So use this on functions with a deep call tree or many callers, unless they run for each message of a stream.
///
/// As in any `async fn`, the future owns all arguments, even unused ones:
///
/// ```
/// use std::{pin::Pin, sync::Arc};
///
/// #[skein_node_macros::boxed]
/// async fn length(first: &str, second: &str, _guard: Arc<()>) -> usize {
///     first.len() + second.len()
/// }
///
/// let (text, guard) = (String::from("geese"), Arc::new(()));
/// let future: Pin<Box<dyn Future<Output = usize> + Send>> = length("two", &text, Arc::clone(&guard));
/// assert_eq!(Arc::strong_count(&guard), 2);
/// drop(future);
/// assert_eq!(Arc::strong_count(&guard), 1);
/// ```
#[proc_macro_attribute]
pub fn boxed(options: TokenStream, function: TokenStream) -> TokenStream {
    parse_macro_input!(options as Nothing);
    let function = parse_macro_input!(function as ItemFn);
    expand(function).map_or_else(syn::Error::into_compile_error, ItemFn::into_token_stream).into()
}

fn expand(mut function: ItemFn) -> syn::Result<ItemFn> {
    let ItemFn { sig, block, .. } = &mut function;
    if sig.asyncness.take().is_none() {
        return Err(syn::Error::new_spanned(sig.fn_token, "expected an async function"));
    }
    // Last first, which is the order in which a function drops its arguments.
    let captures: Vec<_> = sig.inputs.iter().rev().map(capture).collect::<syn::Result<_>>()?;
    NameLifetimes.visit_signature_mut(sig);
    sig.generics.params.insert(0, parse_quote!('boxed));
    let output = match &sig.output {
        ReturnType::Default => parse_quote!(()),
        ReturnType::Type(_, output) => output.clone(),
    };
    sig.output = parse_quote!(-> ::std::pin::Pin<Box<dyn Future<Output = #output> + Send + 'boxed>>);
    let body = &block.stmts;
    block.stmts = parse_quote!(Box::pin(async move { #(#captures)* #(#body)* }));
    Ok(function)
}

/// Returns a statement that moves a whole argument into an `async move` block, which takes only the fields it uses.
fn capture(argument: &FnArg) -> syn::Result<Stmt> {
    match argument {
        FnArg::Receiver(Receiver { self_token, .. }) => Ok(parse_quote!(let _ = &#self_token;)),
        FnArg::Typed(typed) => match &*typed.pat {
            Pat::Ident(syn::PatIdent { ident, .. }) => Ok(parse_quote!(let _ = &#ident;)),
            pattern => Err(syn::Error::new_spanned(pattern, "expected a name")),
        },
    }
}

/// Gives all elided lifetimes the name `'boxed`.
struct NameLifetimes;

impl VisitMut for NameLifetimes {
    fn visit_receiver_mut(&mut self, receiver: &mut Receiver) {
        if let Some((_, lifetime)) = &mut receiver.reference {
            lifetime.get_or_insert_with(|| parse_quote!('boxed));
        }
        visit_mut::visit_receiver_mut(self, receiver);
    }

    fn visit_type_reference_mut(&mut self, reference: &mut TypeReference) {
        reference.lifetime.get_or_insert_with(|| parse_quote!('boxed));
        visit_mut::visit_type_reference_mut(self, reference);
    }

    fn visit_lifetime_mut(&mut self, lifetime: &mut Lifetime) {
        if lifetime.ident == "_" {
            *lifetime = parse_quote!('boxed);
        }
    }
}
