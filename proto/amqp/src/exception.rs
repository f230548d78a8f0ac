//! Why a channel or a connection is closed.

use std::fmt::Display;

use crate::SHORT_STRING_BYTES_MAX;

/// A reply code of AMQP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the specification's names")]
#[repr(u16)]
pub enum Code {
    ContentTooLarge = 311,
    NoRoute = 312,
    NoConsumers = 313,
    ConnectionForced = 320,
    InvalidPath = 402,
    AccessRefused = 403,
    NotFound = 404,
    ResourceLocked = 405,
    PreconditionFailed = 406,
    FrameError = 501,
    SyntaxError = 502,
    CommandInvalid = 503,
    ChannelError = 504,
    UnexpectedFrame = 505,
    ResourceError = 506,
    NotAllowed = 530,
    NotImplemented = 540,
    InternalError = 541,
}

impl Code {
    /// Returns the number on the wire.
    #[must_use]
    pub const fn number(self) -> u16 {
        self as u16
    }

    /// Returns the name with which a reply text begins.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::ContentTooLarge => "CONTENT_TOO_LARGE",
            Self::NoRoute => "NO_ROUTE",
            Self::NoConsumers => "NO_CONSUMERS",
            Self::ConnectionForced => "CONNECTION_FORCED",
            Self::InvalidPath => "INVALID_PATH",
            Self::AccessRefused => "ACCESS_REFUSED",
            Self::NotFound => "NOT_FOUND",
            Self::ResourceLocked => "RESOURCE_LOCKED",
            Self::PreconditionFailed => "PRECONDITION_FAILED",
            Self::FrameError => "FRAME_ERROR",
            Self::SyntaxError => "SYNTAX_ERROR",
            Self::CommandInvalid => "COMMAND_INVALID",
            Self::ChannelError => "CHANNEL_ERROR",
            Self::UnexpectedFrame => "UNEXPECTED_FRAME",
            Self::ResourceError => "RESOURCE_ERROR",
            Self::NotAllowed => "NOT_ALLOWED",
            Self::NotImplemented => "NOT_IMPLEMENTED",
            Self::InternalError => "INTERNAL_ERROR",
        }
    }

    /// Whether the code closes the connection, and not only a channel.
    #[must_use]
    pub const fn is_hard(self) -> bool {
        matches!(self, Self::ConnectionForced | Self::InvalidPath) || self.number() >= 500
    }
}

/// An error as AMQP reports it: the content of `channel.close` or `connection.close`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Exception {
    code: Code,
    text: String,
    is_hard: bool,
    method: (u16, u16),
}

impl Exception {
    /// Returns an exception whose text has RabbitMQ's form, `NOT_FOUND - explanation`, and fits a short string.
    /// Control characters are replaced, as the explanation may quote a client.
    #[must_use]
    pub fn new(code: Code, explanation: impl Display) -> Self {
        let mut text = format!("{} - {explanation}", code.name()).replace(char::is_control, "?");
        if text.len() > SHORT_STRING_BYTES_MAX {
            text.truncate(text.floor_char_boundary(SHORT_STRING_BYTES_MAX - 3));
            text.push_str("...");
        }
        Self { code, text, is_hard: code.is_hard(), method: (0, 0) }
    }

    /// Names the method that has caused the exception, unless one is named already.
    #[must_use]
    pub fn during(mut self, class_id: u16, method_id: u16) -> Self {
        if self.method == (0, 0) {
            self.method = (class_id, method_id);
        }
        self
    }

    /// Makes the exception close the connection, whatever its code.
    #[must_use]
    pub fn hard(mut self) -> Self {
        self.is_hard = true;
        self
    }

    /// Returns the reply code.
    #[must_use]
    pub const fn code(&self) -> Code {
        self.code
    }

    /// Returns the reply text.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Whether the exception closes the connection, and not only a channel.
    #[must_use]
    pub const fn is_hard(&self) -> bool {
        self.is_hard
    }

    /// Returns the ids of the class and the method that have caused the exception; zeros if none has.
    #[must_use]
    pub const fn method(&self) -> (u16, u16) {
        self.method
    }
}
