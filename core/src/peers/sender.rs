//! Decides whether a process that dials in is the member that it claims to be.
//!
//! A copy of a data directory has all the ids of its original, so only the address tells the two apart: a member is the
//! process at its peer URLs. Each process has a random id, which it names in its handshakes and in its responses to them.

/// What this member knows about the address of another one.
#[derive(Debug, Clone, Copy)]
pub struct KnownAddress<'a> {
    /// The peer URLs in the membership.
    pub urls: &'a [String],
    /// The process that last responded to a handshake that this member sent there. A tunnel does not count.
    pub process: Option<u64>,
    /// Whether that process is still acknowledging messages.
    pub is_answering: bool,
}

/// Why a sender is not the member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Impostor {
    /// Another process answers at the member's address.
    AddressIsTaken,
    /// It advertises none of the member's URLs, and has not been found at any of them.
    OtherUrls,
}

impl KnownAddress<'_> {
    /// Checks a sender.
    ///
    /// As in etcd, a member may advertise other URLs than the membership has, as long as it can be dialled at those.
    ///
    /// # Errors
    /// If the sender's messages and tunnels must be refused for now.
    pub fn check(&self, process: u64, advertised: &[String]) -> Result<(), Impostor> {
        if self.process == Some(process) {
            Ok(())
        } else if self.is_answering {
            Err(Impostor::AddressIsTaken)
        } else if advertised.iter().any(|it| self.urls.contains(it)) {
            Ok(())
        } else {
            Err(Impostor::OtherUrls)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(found: Option<u64>, is_answering: bool, process: u64, url: &str) -> Option<Impostor> {
        let address = KnownAddress {
            urls: &["a".into(), "b".into()],
            process: found,
            is_answering,
        };
        address.check(process, &[url.into()]).err()
    }

    #[test]
    fn a_sender_with_other_urls_must_have_been_found_at_the_address() {
        assert_eq!(check(None, false, 2, "x"), Some(Impostor::OtherUrls));
        assert_eq!(check(Some(1), false, 2, "x"), Some(Impostor::OtherUrls));
        assert_eq!(check(Some(2), false, 2, "x"), None);
    }

    #[test]
    fn a_sender_that_cannot_be_dialled_is_accepted_unless_another_process_answers() {
        assert_eq!(check(None, false, 2, "b"), None);
        assert_eq!(check(Some(1), false, 2, "b"), None);
        assert_eq!(check(Some(1), true, 2, "b"), Some(Impostor::AddressIsTaken));
    }
}
