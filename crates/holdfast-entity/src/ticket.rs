//! Tickets, with which a caller proves to a member that a controller has authorized it.

const SIGNATURE_BYTES: usize = 16;

/// A permission to call an application's entities until a deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    /// The deadline, on the partition clock.
    pub expires_ms: u64,
}

impl Ticket {
    /// Encodes the ticket and signs it with the application's key, which can have any length.
    pub fn sign(self, key: &[u8]) -> Vec<u8> {
        let key = blake3::derive_key("holdfast entity ticket v1", key);
        let deadline = self.expires_ms.to_be_bytes();
        let signature = blake3::keyed_hash(&key, &deadline);
        [&deadline, &signature.as_bytes()[..SIGNATURE_BYTES]].concat()
    }

    /// Decodes a ticket, if it was signed with `key`. The caller checks the deadline.
    pub fn verify(bytes: &[u8], key: &[u8]) -> Option<Ticket> {
        let expires_ms = u64::from_be_bytes(*bytes.first_chunk()?);
        let expected = Ticket { expires_ms }.sign(key);
        // In constant time.
        let difference = std::iter::zip(bytes, &expected).fold(0, |sum, (a, b)| sum | (a ^ b));
        (bytes.len() == expected.len() && difference == 0).then_some(Ticket { expires_ms })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unchanged_ticket_with_the_same_key_is_valid() {
        let ticket = Ticket { expires_ms: 30_000 };
        let signed = ticket.sign(b"key");
        assert_eq!(Ticket::verify(&signed, b"key"), Some(ticket));
        assert_eq!(Ticket::verify(&signed, b"other"), None);
        for index in 0..signed.len() {
            let mut changed = signed.clone();
            changed[index] ^= 1;
            assert_eq!(Ticket::verify(&changed, b"key"), None);
            assert_eq!(Ticket::verify(&signed[..index], b"key"), None);
        }
    }
}
