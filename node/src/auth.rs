//! Authentication: finds out who a client is, from a password, an API token, a JWT or a certificate.
