//! A cluster's feature level rises only when every node supports it.
