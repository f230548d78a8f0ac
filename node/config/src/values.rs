//! What all sections share to check the values in the file.

use std::{
    net::{SocketAddr, ToSocketAddrs as _},
    ops::Range,
};

use skein_proto::limits;
use toml::Spanned;

/// Stands in `advertise`, `tls` and `auth` for the id that a node is started with, in a file that nodes share.
pub(super) const NODE_ID: &str = "{node_id}";

/// Wraps a value that the file does not have. Its position is the file's beginning.
pub(super) fn unwritten<T>(value: T) -> Spanned<T> {
    Spanned::new(0..0, value)
}

pub(super) struct Contradiction {
    pub(super) at: Range<usize>,
    pub(super) message: String,
}

pub(super) fn refuse<T, R>(value: &Spanned<T>, message: impl Into<String>) -> Result<R, Contradiction> {
    Err(Contradiction { at: value.span(), message: message.into() })
}

pub(super) fn address(field: &str, text: &Spanned<String>) -> Result<SocketAddr, Contradiction> {
    let resolved = text.get_ref().to_socket_addrs().ok().and_then(|mut addresses| addresses.next());
    match resolved {
        Some(address) => Ok(address),
        None => refuse(
            text,
            format!(
                "{field} is {:?}, which is no address of this machine; write host:port, such as \
                127.0.0.1:7101",
                text.get_ref()
            ),
        ),
    }
}

pub(super) fn check_user(section: &str, user: &Spanned<String>) -> Result<String, Contradiction> {
    let name = user.get_ref();
    match limits::is_valid_name(name) && !name.contains(':') {
        true => Ok(name.clone()),
        false => refuse(user, format!("{section}: {name:?} is not the name of a user")),
    }
}
