//! Checks whether a group's primary serves connections, while the controllers cannot hear its agent.

use std::sync::Arc;
use std::time::Duration;

use env::Net;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::GroupInput;
use crate::ports::join_address;
use crate::task::ScopedTask;

/// Time limit for one connection, and the pause before the next.
const INTERVAL: Duration = Duration::from_secs(1);
/// Time limit for the primary's reaction to a connection.
const REACTION_TIMEOUT: Duration = Duration::from_secs(2);

/// The check that an assignment asks for, if any.
pub struct Witness {
    net: Arc<dyn Net>,
    /// With the primary's address.
    task: Option<(String, ScopedTask)>,
    /// The latest result. Each check has its own channel, so that none is taken for another's.
    result: watch::Receiver<Option<bool>>,
}

impl Witness {
    pub fn new(net: Arc<dyn Net>) -> Witness {
        Witness {
            net,
            task: None,
            result: watch::channel(None).1,
        }
    }

    /// Starts or ends the check.
    pub fn assign(&mut self, input: &GroupInput) {
        let primary = input.topology.primary.as_ref();
        let primary = primary
            .filter(|primary| input.assignment.check_primary && primary.id != input.topology.instance.id);
        let address = primary.map(|primary| join_address(&primary.host, primary.port.into()));
        if address.as_ref() == self.task.as_ref().map(|(address, _)| address) {
            return;
        }
        let (sender, result) = watch::channel(None);
        self.result = result;
        self.task = address.map(|address| {
            let net = self.net.clone();
            let target = address.clone();
            let check = async move {
                loop {
                    sender.send_replace(Some(is_served(&*net, &target).await));
                    sleep(INTERVAL).await;
                }
            };
            (address, ScopedTask::spawn(check))
        });
    }

    /// Returns whether the last connection has succeeded.
    pub fn reaches_primary(&self) -> Option<bool> {
        *self.result.borrow()
    }

    /// Waits for the next result. Cancellation-safe.
    pub async fn changed(&mut self) {
        if self.result.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

/// Whether a process serves the address. The kernel accepts connections for one that hangs, too, but only a working one
/// reacts to the end of the stream, whatever its protocol.
async fn is_served(net: &dyn Net, address: &str) -> bool {
    let Ok(mut connection) = net.connect(address, INTERVAL).await else {
        return false;
    };
    let reaction = async {
        connection.shutdown().await?;
        connection.read(&mut [0]).await
    };
    timeout(REACTION_TIMEOUT, reaction).await.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn listener_counts_only_while_its_process_reacts() {
        let net = env::Env::production().net;
        let mut listener = net.listen("127.0.0.1:0").await.expect("a port");
        let address = listener.local_address();
        assert!(!is_served(&*net, &address).await);
        let _server = ScopedTask::spawn(async move { while listener.accept().await.is_ok() {} });
        // A busy machine may miss the time limit.
        while !is_served(&*net, &address).await {}
    }
}
