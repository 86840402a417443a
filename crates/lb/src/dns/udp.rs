//! A UDP socket that replies from the address that was queried.
//!
//! On a wildcard address, the kernel would take the source from the route to the client. Resolvers discard a response from
//! another address than the one that they asked.

use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::AsRawFd;

use nix::libc::{in_pktinfo, in6_pktinfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt, sockopt,
};
use tokio::io::Interest;
use tokio::net::UdpSocket;

pub struct Socket(UdpSocket);

/// Who sent a datagram, and to which address.
#[derive(Clone, Copy)]
pub struct Client {
    address: Option<SockaddrStorage>,
    queried_v4: Option<in_pktinfo>,
    queried_v6: Option<in6_pktinfo>,
}

impl Socket {
    #[expect(
        clippy::disallowed_methods,
        reason = "`env::Net` has no UDP, and DNS is never simulated"
    )]
    pub async fn bind(address: &str) -> io::Result<Socket> {
        let socket = UdpSocket::bind(address).await?;
        if socket.local_addr()?.is_ipv4() {
            setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?;
        } else {
            setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?;
        }
        Ok(Socket(socket))
    }

    /// Receives a datagram, and returns its length.
    pub async fn receive(&self, buffer: &mut [u8]) -> io::Result<(usize, Client)> {
        let receive = || {
            let mut control = nix::cmsg_space!(in6_pktinfo);
            let mut parts = [IoSliceMut::new(buffer)];
            let received = recvmsg(
                self.0.as_raw_fd(),
                &mut parts,
                Some(&mut control),
                MsgFlags::empty(),
            )?;
            let mut client = Client {
                address: received.address,
                queried_v4: None,
                queried_v6: None,
            };
            for message in received.cmsgs()? {
                match message {
                    // The route decides the interface.
                    ControlMessageOwned::Ipv4PacketInfo(info) => {
                        client.queried_v4 = Some(in_pktinfo {
                            ipi_ifindex: 0,
                            ..info
                        })
                    }
                    ControlMessageOwned::Ipv6PacketInfo(info) => {
                        client.queried_v6 = Some(in6_pktinfo {
                            ipi6_ifindex: 0,
                            ..info
                        })
                    }
                    _ => {}
                }
            }
            Ok((received.bytes, client))
        };
        self.0.async_io(Interest::READABLE, receive).await
    }

    pub async fn reply(&self, response: &[u8], client: Client) -> io::Result<usize> {
        let send = || {
            let v4 = client.queried_v4.as_ref().map(ControlMessage::Ipv4PacketInfo);
            let source = v4.or(client.queried_v6.as_ref().map(ControlMessage::Ipv6PacketInfo));
            let parts = [IoSlice::new(response)];
            Ok(sendmsg(
                self.0.as_raw_fd(),
                &parts,
                source.as_slice(),
                MsgFlags::empty(),
                client.address.as_ref(),
            )?)
        };
        self.0.async_io(Interest::WRITABLE, send).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reply_comes_from_the_queried_address() {
        let server = Socket::bind("0.0.0.0:0").await.unwrap();
        let queried = format!("127.0.0.5:{}", server.0.local_addr().unwrap().port());
        let client = Socket::bind("127.0.0.1:0").await.unwrap().0;
        client.send_to(b"query", &queried).await.unwrap();
        let (_, sender) = server.receive(&mut [0; 16]).await.unwrap();
        server.reply(b"answer", sender).await.unwrap();
        assert_eq!(
            client.recv_from(&mut [0; 16]).await.unwrap().1.to_string(),
            queried
        );
    }
}
