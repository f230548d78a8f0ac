//! Tests the client interfaces: generated stubs, the library, HTTP and the command line, and clients that misbehave.

mod bad_input;
mod forwarding;
mod http_api;
mod isolation;
mod pipes;
mod push;
mod request_costs;
mod routing;
mod shop;
mod stalled_reader;
mod stock_clients;
