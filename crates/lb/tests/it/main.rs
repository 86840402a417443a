//! Integration tests: the load balancer between clients and servers, with a fake controller. They run on
//! virtual time, and on the in-memory network unless they are about the behaviour of sockets.

mod affinity;
mod conformance;
mod controller;
mod dns;
mod draining;
mod failures;
mod grpc;
mod http;
mod isolation;
mod load;
mod monitoring;
mod restart;
mod server;
mod tcp;
mod tls;
mod world;
