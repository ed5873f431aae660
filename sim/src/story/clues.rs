//! Finds the events that a failure message refers to.
//!
//! Checkers and assertions all use the same few forms in their messages: `m2`, `client 3`, `revision 17`, `entry 20`,
//! `term 4`, `lease 9`, an event number, or a value that only one request writes. This module parses those forms, so
//! checkers need no extra code to support stories.

use std::collections::BTreeSet;

use metastore_checkers::Failure;

use super::event::{Event, Kind};

/// Something that the details of a failure name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Clue<'a> {
    Ordinal(u64),
    Member(u64),
    Client(u64),
    Revision(i64),
    Entry(u64),
    Term(u64),
    Lease(u64),
    Value(&'a str),
}

/// The events of a failure, by their positions among all events.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Evidence {
    /// The number of events up to the moment of the violation. Checkers of the client history notice a violation much
    /// later.
    pub(super) len: usize,
    pub(super) named: BTreeSet<usize>,
}

impl Evidence {
    pub(super) fn find(events: &[Event], failure: &Failure) -> Self {
        let position = |kind: Kind| events.iter().position(|event| event.kind == kind);
        let failed = position(Kind::Failed(failure.checker));
        let search = Search {
            events: &events[..failed.unwrap_or(events.len())],
            clues: parse(&failure.details),
        };
        let moment = match (failed, position(Kind::HistoryChecked)) {
            (None, Some(_)) => search.moment(),
            _ => None,
        };
        let len = moment.map_or(search.events.len(), |moment| moment + 1);
        let search = Search {
            events: &events[..len],
            ..search
        };
        let named = search.named(failure);
        Self { len, named }
    }
}

struct Search<'a> {
    events: &'a [Event],
    clues: BTreeSet<Clue<'a>>,
}

impl Search<'_> {
    /// The first event after which all that is named has happened.
    fn moment(&self) -> Option<usize> {
        let first = |clue: &Clue<'_>| match *clue {
            Clue::Ordinal(ordinal) => self.request(ordinal),
            Clue::Revision(revision) => {
                let received = self.receipts(revision).next();
                let applied = || self.all(|it| applies(it, revision)).next();
                received.or_else(applied)
            }
            _ => None,
        };
        self.clues.iter().filter_map(first).max()
    }

    fn named(&self, failure: &Failure) -> BTreeSet<usize> {
        let mut named: BTreeSet<usize> = self.clues.iter().flat_map(|it| self.of(*it)).collect();
        // Something did not come to pass. The last responses show what clients got instead.
        if ["liveness", "majority"].contains(&failure.checker) {
            let answers = self.all(|it| matches!(it.kind, Kind::Answered { .. }));
            named.extend(answers.rev().take(3));
        }
        // The reference quotes requests without knowing their clients.
        let is_quoted = |it: &Event| {
            let request = it.text.split_once(": ").map(|(_, request)| request);
            matches!(it.kind, Kind::Asked(_))
                && request.is_some_and(|it| failure.details.contains(it))
        };
        named.extend(self.all(is_quoted).rev().take(2));
        let asked = |place: &usize| match self.events[*place].kind {
            Kind::Answered { asked, .. } => self.request(asked),
            _ => None,
        };
        let requests: Vec<usize> = named.iter().filter_map(asked).collect();
        named.extend(requests);
        named
    }

    fn of(&self, clue: Clue<'_>) -> Vec<usize> {
        match clue {
            Clue::Ordinal(ordinal) => self.request(ordinal).into_iter().collect(),
            Clue::Member(id) => self.checkpoint_of_last_start(id).into_iter().collect(),
            Clue::Client(client) => {
                let last = self.all(|it| it.kind.client() == Some(client)).next_back();
                let watches = self.all(|it| it.kind == Kind::Watches(client)).next_back();
                last.into_iter().chain(watches).collect()
            }
            Clue::Revision(revision) => self.of_revision(revision),
            Clue::Entry(entry) => {
                let applies = |it: &Event| matches!(&it.kind, Kind::Applied { entries, .. } if entries.contains(&entry));
                let committed = self.all(|it| it.kind == Kind::Committed(entry));
                committed.chain(self.first_and_named(applies)).collect()
            }
            Clue::Term(term) => self.all(|it| it.kind == Kind::Voted(term)).collect(),
            Clue::Lease(id) => {
                let changes = ["grant", "renew", "revoke"].map(|verb| format!("{verb} lease {id}"));
                let about = |it: &Event| changes.iter().any(|it_is| has_words(&it.text, it_is));
                let answers = self.all(|it| matches!(it.kind, Kind::Answered { .. }) && about(it));
                answers.rev().take(2).collect()
            }
            Clue::Value(value) => {
                let requests = self.all(|it| it.kind.client().is_some());
                let writes = |place: &usize| has_words(&self.events[*place].text, value);
                requests.filter(writes).collect()
            }
        }
    }

    /// Who made a revision, who applied it, and who saw it first.
    fn of_revision(&self, revision: i64) -> Vec<usize> {
        let mut found = self.first_and_named(|it| applies(it, revision));
        let mut answers = self.all(|it| match it.kind {
            Kind::Answered { revision: at, .. } => at == Some(revision),
            _ => false,
        });
        found.extend(answers.next());
        found.extend(self.receipts(revision).next_back());
        found.extend(self.all(|it| it.kind == Kind::Owns(revision)));
        found
    }

    /// The first such event anywhere, and the last on each member that is named.
    fn first_and_named(&self, is: impl Fn(&Event) -> bool) -> Vec<usize> {
        let last_on = |clue: &Clue<'_>| match *clue {
            Clue::Member(id) => self.all(|it| it.member == Some(id) && is(it)).next_back(),
            _ => None,
        };
        let first = self.all(&is).next();
        let named = self.clues.iter().filter_map(last_on);
        first.into_iter().chain(named).collect()
    }

    /// The responses with this revision to a watcher that is named.
    fn receipts(&self, revision: i64) -> impl DoubleEndedIterator<Item = usize> {
        self.all(move |it| match (&it.kind, it.member) {
            (Kind::Received { client, revisions }, Some(id)) => {
                let named = [Clue::Client(*client), Clue::Member(id)];
                revisions.contains(&revision) && named.iter().all(|it| self.clues.contains(it))
            }
            _ => false,
        })
    }

    /// The begin or the end of a request with this number.
    fn request(&self, ordinal: u64) -> Option<usize> {
        let is_request = |it: &Event| matches!(it.kind, Kind::Asked(_) | Kind::Answered { .. });
        self.all(|it| it.ordinal == ordinal && is_request(it))
            .next()
    }

    /// The checkpoint that the running process of a member started from.
    fn checkpoint_of_last_start(&self, id: u64) -> Option<usize> {
        let on_member = |kind: Kind| self.all(move |it| it.member == Some(id) && it.kind == kind);
        let start = on_member(Kind::Started).next_back()?;
        on_member(Kind::Checkpoint).rfind(|place| *place < start)
    }

    fn all(&self, is: impl Fn(&Event) -> bool) -> impl DoubleEndedIterator<Item = usize> {
        (0..self.events.len()).filter(move |place| is(&self.events[*place]))
    }
}

fn applies(event: &Event, revision: i64) -> bool {
    matches!(&event.kind, Kind::Applied { revisions, .. } if revisions.contains(&revision))
}

/// Whether a text has these words, and not only longer ones that begin with them.
fn has_words(text: &str, words: &str) -> bool {
    let mut ends = text.match_indices(words).map(|(at, _)| at + words.len());
    ends.any(|end| !text[end..].starts_with(|it: char| it.is_ascii_alphanumeric()))
}

fn parse(details: &str) -> BTreeSet<Clue<'_>> {
    let mut clues = BTreeSet::new();
    let mut before = "";
    for word in details.split(|it: char| !it.is_ascii_alphanumeric() && !"#@_".contains(it)) {
        if word.is_empty() || word == "Some" {
            continue;
        }
        let (name, revision) = word.split_once('@').unwrap_or((word, ""));
        clues.extend(revision.parse().ok().map(Clue::Revision));
        clues.extend(parse_word(before, name));
        before = word;
    }
    // 0 stands for the newest revision and for no lease, and every store begins with revision 1.
    clues.retain(|clue| !matches!(clue, Clue::Revision(..=1) | Clue::Lease(0)));
    clues
}

fn parse_word<'a>(before: &str, word: &'a str) -> Option<Clue<'a>> {
    let number_after = |prefix| word.strip_prefix(prefix)?.parse().ok();
    if let Ok(number) = word.parse() {
        return match before {
            "client" => Some(Clue::Client(number)),
            "revision" => word.parse().ok().map(Clue::Revision),
            "entry" => Some(Clue::Entry(number)),
            "term" => Some(Clue::Term(number)),
            "lease" => Some(Clue::Lease(number)),
            _ => None,
        };
    }
    // As `Client::unique_word` makes them.
    let parts: Vec<&str> = word.split(|it: char| it.is_ascii_digit()).collect();
    let is_value = matches!(&*parts.concat(), "co" | "rco") && parts.last() == Some(&"");
    let ordinal = number_after('#').map(Clue::Ordinal);
    let member = number_after('m').map(Clue::Member);
    ordinal.or(member).or(is_value.then_some(Clue::Value(word)))
}

#[cfg(test)]
mod tests {
    use super::Clue::*;
    use super::*;

    #[test]
    fn the_details_of_a_failure_name_their_clues() {
        let clues = |details| parse(details).into_iter().collect::<Vec<_>>();
        assert_eq!(
            clues("client 3: if k02@6 put k03=c3o1 (from #758 to #853): done at revision 18"),
            [
                Ordinal(758),
                Ordinal(853),
                Client(3),
                Revision(6),
                Revision(18),
                Value("c3o1")
            ]
        );
        assert_eq!(
            clues("m12 leads term 2 at entry 7; lease 9: End { revision: Some(91) }, put \"k\"@49"),
            [
                Member(12),
                Revision(49),
                Revision(91),
                Entry(7),
                Term(2),
                Lease(9)
            ]
        );
        assert_eq!(
            clues("read [a, b) @0 on lease 0, start_revision: 4, 5 members, co"),
            []
        );
    }

    #[test]
    fn a_word_is_not_the_begin_of_a_longer_one() {
        assert!(has_words("put k=c3o1 and put l=c3o12", "c3o1"));
        assert!(!has_words("put l=c3o12", "c3o1"));
    }
}
