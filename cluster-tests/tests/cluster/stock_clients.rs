//! Clients that know only the schema get answers that they can use.
