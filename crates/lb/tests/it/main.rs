//! Integration tests: the load balancer between real clients and servers, with a fake controller.

mod affinity;
mod conformance;
mod controller;
mod dns;
mod draining;
mod failures;
mod grpc;
mod http;
mod load;
mod monitoring;
mod restart;
mod server;
mod tcp;
mod tls;
mod world;
