//! A client talks to the cluster that it was given, through whatever lies in between.
