//! Tests of the authenticator as a whole.
