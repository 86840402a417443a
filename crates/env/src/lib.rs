//! The seam for everything nondeterministic: the clock, randomness, the network and threads for blocking
//! work.
//!
//! An [`Env`] is built once, in `main` or by the simulator, and passed down. No other crate reads the wall
//! clock, draws entropy or opens a socket directly.

#![allow(clippy::disallowed_methods, reason = "this crate is the seam that wraps them")]

pub mod blocking;
pub mod clock;
pub mod net;
pub mod resources;
pub mod rng;

use std::sync::Arc;

pub use blocking::Blocking;
pub use clock::{Clock, SystemClock};
pub use net::{
    BoundSocket, Connection, Connector, Incoming, Net, NetListener, OneShotConnector, RemoteAddress, Signal,
    TcpNet,
};
pub use resources::Resources;
pub use rng::{Rng, SeededRng};

/// A process's interfaces to the outside world. Cloning is cheap.
#[derive(Clone)]
pub struct Env {
    /// The source of time.
    pub clock: Arc<dyn Clock>,
    /// The source of randomness.
    pub rng: Arc<dyn Rng>,
    /// The network.
    pub net: Arc<dyn Net>,
    /// Where blocking work runs.
    pub blocking: Blocking,
}

impl Env {
    /// Returns the production environment: the system clock, a generator seeded by the OS, and TCP.
    pub fn production() -> Env {
        Env {
            clock: Arc::new(SystemClock::default()),
            rng: Arc::new(SeededRng::from_system()),
            net: Arc::new(TcpNet),
            blocking: Blocking::Pool,
        }
    }
}

impl std::fmt::Debug for Env {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Env")
    }
}
