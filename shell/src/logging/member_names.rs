//! The names of the members. A field `…-id` with the id of a member is followed by a field `…-name`.

use std::collections::BTreeMap;

use parking_lot::Mutex;

/// Removed members are still mentioned, so their names stay until there are this many.
const NAMES_MAX: usize = 256;

static NAMES: Mutex<BTreeMap<u64, String>> = Mutex::new(BTreeMap::new());

/// Learns pairs of id and name. A member that has never started has an empty name.
pub(crate) fn learn<'a>(members: impl Iterator<Item = (u64, &'a String)>) {
    let mut names = NAMES.lock();
    if names.len() > NAMES_MAX {
        names.clear();
    }
    names.extend(
        members
            .filter(|it| !it.1.is_empty())
            .map(|(id, name)| (id, name.clone())),
    );
}

pub(super) fn find(hex_id: &str) -> Option<String> {
    NAMES
        .lock()
        .get(&u64::from_str_radix(hex_id, 16).ok()?)
        .cloned()
}
