//! A certificate authority: issues the certificates of nodes and of clients.
