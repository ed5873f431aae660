//! Translates name constraints (RFC 5280, section 4.2.1.10), so that AWS-LC enforces them as Go does.
//!
//! Go checks only host names, addresses, email addresses and URIs. It matches the domains of the last two as it matches
//! host names: a domain includes its subdomains, and an empty one includes everything. RFC 5280 and AWS-LC do not.

use std::net::IpAddr;

use x509_parser::prelude::{GeneralName, GeneralSubtree, NameConstraints};

use super::der::{self, SEQUENCE};

/// The tags of the four kinds of names in DER.
const EMAIL: u8 = 0x81;
const HOST: u8 = 0x82;
const URI: u8 = 0x86;
const ADDRESS: u8 = 0x87;
const PERMITTED: u8 = 0xa0;
const EXCLUDED: u8 = 0xa1;

/// The tag and the contents of a name, if Go checks that kind of name.
fn tagged<'a>(name: &GeneralName<'a>) -> Option<(u8, &'a [u8])> {
    match *name {
        GeneralName::RFC822Name(text) => Some((EMAIL, text.as_bytes())),
        GeneralName::DNSName(text) => Some((HOST, text.as_bytes())),
        GeneralName::URI(text) => Some((URI, text.as_bytes())),
        GeneralName::IPAddress(bytes) => Some((ADDRESS, bytes)),
        _ => None,
    }
}

/// Whether Go checks this kind of name.
pub(super) fn is_checked(name: &GeneralName<'_>) -> bool {
    tagged(name).is_some()
}

/// All permitted and excluded names.
pub(super) fn bases<'a>(
    constraints: &'a NameConstraints<'a>,
) -> impl Iterator<Item = &'a GeneralName<'a>> {
    let lists = [
        &constraints.permitted_subtrees,
        &constraints.excluded_subtrees,
    ];
    lists.into_iter().flatten().flatten().map(|it| &it.base)
}

/// Whether Go can parse these constraints.
pub(super) fn are_well_formed(constraints: &NameConstraints<'_>) -> bool {
    let is_base = |text: &str| text != "." && is_domain(text.strip_prefix('.').unwrap_or(text));
    bases(constraints).next().is_some()
        && bases(constraints).all(|base| match *base {
            GeneralName::RFC822Name(text) if text.contains('@') => is_mailbox(text),
            GeneralName::RFC822Name(text) | GeneralName::DNSName(text) => is_base(text),
            GeneralName::URI(text) => is_base(text) && text.parse::<IpAddr>().is_err(),
            GeneralName::IPAddress(bytes) => {
                let mask = &bytes[bytes.len() / 2..];
                let bits = mask
                    .iter()
                    .flat_map(|it| (0..8).map(move |at| it << at < 0x80));
                matches!(bytes.len(), 8 | 32) && bits.is_sorted()
            }
            GeneralName::Invalid(..) => false,
            _ => true,
        })
}

/// Whether Go can compare this name with constraints. If it cannot, it rejects the name below any CA that has
/// constraints, even of another kind.
pub(super) fn is_comparable(name: &GeneralName<'_>) -> bool {
    match *name {
        GeneralName::DNSName(text) => {
            is_domain(text) && (text.starts_with("*.") || !text.starts_with('*'))
        }
        GeneralName::RFC822Name(text) => is_mailbox(text),
        // Go finds an IPv4 address in the form of IPv6 in no network.
        GeneralName::IPAddress(bytes) => {
            <[u8; 16]>::try_from(bytes).map_or(true, |it| IpAddr::from(it).to_canonical().is_ipv6())
        }
        GeneralName::URI(text) => host_of_uri(text).is_some_and(|it| {
            !it.is_empty() && !it.starts_with('[') && it.parse::<IpAddr>().is_err()
        }),
        _ => true,
    }
}

/// The host of a URI, which is empty if it has none. `None` if Go cannot parse the URI.
pub(super) fn host_of_uri(uri: &str) -> Option<&str> {
    let is_escape = |rest: &str| {
        rest.get(..2)
            .is_some_and(|it| it.bytes().all(|it| it.is_ascii_hexdigit()))
    };
    let is_text = uri.bytes().all(|it| (b' '..=b'~').contains(&it));
    // Go does not decode the query.
    let (before, fragment) = uri.split_once('#').unwrap_or((uri, ""));
    let decoded = [before.split('?').next()?, fragment];
    (is_text
        && decoded
            .iter()
            .all(|it| it.split('%').skip(1).all(is_escape)))
    .then_some(())?;
    let first_segment = uri.split(['/', '?', '#']).next()?;
    let rest = match first_segment.split_once(':') {
        Some((scheme, _)) => {
            let is_scheme = scheme.starts_with(|it: char| it.is_ascii_alphabetic())
                && is_made_of(scheme, "+-.");
            is_scheme.then(|| &uri[scheme.len() + 1..])?
        }
        None => uri,
    };
    let Some(rest) = rest.strip_prefix("//") else {
        return Some("");
    };
    let authority = rest.split(['/', '?', '#']).next()?;
    let (user, server) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (host, port) = match server.rsplit_once(':') {
        Some(parts) if !server.ends_with(']') => parts,
        _ => (server, ""),
    };
    let is_host = match host.strip_prefix('[').and_then(|it| it.strip_suffix(']')) {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => is_domain(host) && is_made_of(host, "-._~!$&'()*+,;="),
    };
    let is_user = is_made_of(user, "-._~!$&'()*+,;=:%@");
    (is_host && is_user && port.bytes().all(|it| it.is_ascii_digit())).then_some(host)
}

fn is_made_of(text: &str, punctuation: &str) -> bool {
    text.chars()
        .all(|it| it.is_ascii_alphanumeric() || punctuation.contains(it))
}

/// Go also takes an empty text for a domain.
fn is_domain(text: &str) -> bool {
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(|it| it.is_ascii_graphic());
    text.is_empty() || text.split('.').all(is_label)
}

fn is_mailbox(text: &str) -> bool {
    text.split_once('@').is_some_and(|(local, domain)| {
        let is_local = is_domain(local) && is_made_of(local, "!#$%&'*+-/=?^_`{|}~.");
        is_local
            && !local.is_empty()
            && is_domain(domain)
            && !domain.is_empty()
            && !domain.contains('@')
    })
}

/// The constraints in DER that have the same effect in AWS-LC. `None` if nothing is left of them.
pub(super) fn translate(constraints: &NameConstraints<'_>) -> Option<Vec<u8>> {
    let (mut permitted, mut excluded) = (
        with_subdomains(&constraints.permitted_subtrees),
        with_subdomains(&constraints.excluded_subtrees),
    );
    for tag in [EMAIL, URI] {
        let all = (tag, Vec::new());
        let excludes_all = excluded.contains(&all);
        if excludes_all || permitted.contains(&all) {
            permitted.retain(|it| it.0 != tag);
        }
        if excludes_all {
            // No name passes if the only permitted domain is also excluded.
            excluded.retain(|it| it.0 != tag);
            permitted.push((tag, b"invalid".to_vec()));
            excluded.push((tag, b"invalid".to_vec()));
        }
    }
    let lists = [(PERMITTED, permitted), (EXCLUDED, excluded)].map(|(tag, list)| {
        der::write_list(
            tag,
            list.iter()
                .map(|(kind, name)| der::write(SEQUENCE, &der::write(*kind, name))),
        )
    });
    der::write_list(SEQUENCE, lists.into_iter().flatten())
}

/// The names in DER that constraints apply to. A URI is reduced to its host, which AWS-LC does not find in every URI.
pub(super) fn translate_names(names: &[GeneralName<'_>]) -> Option<Vec<u8>> {
    let translated = names.iter().filter_map(|name| match name {
        GeneralName::URI(uri) => Some(der::write(
            URI,
            format!("uri://{}", host_of_uri(uri)?).as_bytes(),
        )),
        _ => tagged(name).map(|(tag, contents)| der::write(tag, contents)),
    });
    der::write_list(SEQUENCE, translated)
}

fn with_subdomains(subtrees: &Option<Vec<GeneralSubtree<'_>>>) -> Vec<(u8, Vec<u8>)> {
    let mut names = Vec::new();
    for (tag, name) in subtrees.iter().flatten().filter_map(|it| tagged(&it.base)) {
        names.push((tag, name.to_vec()));
        let is_one_host = name.first().is_some_and(|it| *it != b'.') && !name.contains(&b'@');
        if is_one_host && [EMAIL, URI].contains(&tag) {
            names.push((tag, [b".", name].concat()));
        }
    }
    names
}
