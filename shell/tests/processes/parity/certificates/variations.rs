//! The ways in which a chain can differ from the plain one. Some leave it valid, and others do not.

use super::chain::*;

/// A change to a chain, with its description.
pub(super) struct Variation {
    pub(super) name: String,
    pub(super) apply: Box<dyn Fn(&mut Chain)>,
}

type Names = &'static [&'static [u8]];
type Change<T> = (&'static str, fn(&mut T));

const POSITIONS: [&str; 3] = ["leaf", "intermediate", "root"];
const CLIENT: &[u8] = b"\x06\x08\x2b\x06\x01\x05\x05\x07\x03\x02";
const SERVER: &[u8] = b"\x06\x08\x2b\x06\x01\x05\x05\x07\x03\x01";
const POLICY: &[u8] = b"\x30\x05\x06\x03\x88\x37\x01";
const OTHER_POLICY: &[u8] = b"\x30\x05\x06\x03\x88\x37\x02";
const ANY_POLICY: &[u8] = b"\x30\x06\x06\x04\x55\x1d\x20\x00";
const STATEMENT: &[u8] = b"\x06\x08\x2b\x06\x01\x05\x05\x07\x02\x01";
const LARGE_OID: &[u8] = b"\x69\x88\x80\x80\x80\x00";
const OTHER_NAME: &[u8] = b"\xa0\x0a\x06\x03\x88\x37\x03\xa0\x03\x0c\x01u";

/// Changes to any certificate.
#[rustfmt::skip]
const FIELDS: &[Change<Certificate>] = &[
    ("version 1", |it| it.version = 1),
    ("expired", |it| it.years = [2010, 2020]),
    ("not yet valid", |it| it.years = [2190, 2200]),
    ("serial 0", |it| it.serial = vec![0]),
    ("long serial", |it| it.serial = vec![7; 26]),
    ("no basic constraints", |it| it.remove(BASIC_CONSTRAINTS)),
    ("CA:FALSE", |it| it.set(BASIC_CONSTRAINTS, true, b"\x30\x00")),
    ("CA:FALSE with a path length", |it| it.set(BASIC_CONSTRAINTS, true, b"\x30\x03\x02\x01\x00")),
    ("CA:TRUE, not critical", |it| it.set(BASIC_CONSTRAINTS, false, b"\x30\x03\x01\x01\xff")),
    ("path length 0", |it| it.set(BASIC_CONSTRAINTS, true, b"\x30\x06\x01\x01\xff\x02\x01\x00")),
    ("path length 1", |it| it.set(BASIC_CONSTRAINTS, true, b"\x30\x06\x01\x01\xff\x02\x01\x01")),
    ("keyCertSign", |it| it.set(KEY_USAGE, true, b"\x03\x02\x02\x04")),
    ("keyEncipherment", |it| it.set(KEY_USAGE, true, b"\x03\x02\x05\x20")),
    ("clientAuth", |it| it.set(PURPOSES, true, &sequence(&[CLIENT]))),
    ("serverAuth", |it| it.set(PURPOSES, false, &sequence(&[SERVER]))),
    ("any purpose", |it| it.set(PURPOSES, false, b"\x30\x06\x06\x04\x55\x1d\x25\x00")),
    ("unknown purpose", |it| it.set(PURPOSES, false, b"\x30\x05\x06\x03\x88\x37\x09")),
    ("critical policy", |it| it.set(POLICIES, true, &sequence(&[POLICY]))),
    ("policy with a qualifier of the wrong type", |it| it.set(POLICIES, false, &sequence(&[&sequence(&[&POLICY[2..], &sequence(&[&sequence(&[STATEMENT, &der(UTF8, b"http://ca")])])])]))),
    ("policy with a large number", |it| it.set(POLICIES, false, &sequence(&[&sequence(&[&der(6, LARGE_OID)])]))),
    ("no policies in their extension", |it| it.set(POLICIES, false, b"\x30\x00")),
    ("no purposes in their extension", |it| it.set(PURPOSES, false, b"\x30\x00")),
    ("issuer's URL", |it| it.set_any(b"\x2b\x06\x01\x05\x05\x07\x01\x01", false, &sequence(&[&sequence(&[b"\x06\x08\x2b\x06\x01\x05\x05\x07\x30\x02", &der(URI, b"http://ca")])]))),
    ("other policy", |it| it.set(POLICIES, false, &sequence(&[OTHER_POLICY]))),
    ("any policy", |it| it.set(POLICIES, true, &sequence(&[ANY_POLICY]))),
    ("policy mapping", |it| it.set(33, true, &sequence(&[&sequence(&[&POLICY[2..], &OTHER_POLICY[2..]])]))),
    ("explicit policy required", |it| it.set(36, true, b"\x30\x03\x80\x01\x00")),
    ("any policy inhibited", |it| it.set(54, true, b"\x02\x01\x00")),
    ("critical CRL distribution point", |it| it.set(31, true, &sequence(&[&sequence(&[&der(0xa0, &der(0xa0, &der(URI, b"http://ca/crl")))])]))),
    ("unknown extension", |it| it.set(104, false, &[5, 0])),
    ("unknown critical extension", |it| it.set(105, true, &[5, 0])),
    ("critical issuer name", |it| it.set(18, true, &sequence(&[&der(HOST, b"ca")]))),
    ("Netscape type server", |it| it.set_any(b"\x60\x86\x48\x01\x86\xf8\x42\x01\x01", false, b"\x03\x02\x06\x40")),
    ("subject key id", |it| it.set(SUBJECT_KEY, false, b"\x04\x01\x01")),
    ("other authority key id", |it| it.set(AUTHORITY_KEY, false, b"\x30\x03\x80\x01\x02")),
    ("former serial of the issuer", |it| it.set(AUTHORITY_KEY, false, b"\x30\x06\x80\x01\x01\x82\x01\x09")),
    ("critical names", |it| it.set(NAMES, true, &sequence(&[&der(URI, b"spiffe://etcd.example/m1")]))),
    ("only another kind of name", |it| it.set(NAMES, false, &sequence(&[OTHER_NAME]))),
    ("only another kind of name, critical", |it| it.set(NAMES, true, &sequence(&[OTHER_NAME]))),
    ("no names", |it| it.remove(NAMES)),
    ("host as common name", |it| it.subject.extend(attribute(3, UTF8, b"m1.elsewhere.example"))),
    ("email address in the subject", |it| it.subject.extend(der(0x31, &sequence(&[b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x09\x01", &der(0x16, b"a@elsewhere.example")])))),
    ("BMPString", |it| it.subject.extend(attribute(10, 0x1e, b"\0o\0k"))),
    ("TeletexString", |it| it.subject.extend(attribute(10, 0x14, b"B\xfccher"))),
    ("star in a PrintableString", |it| it.subject.extend(attribute(10, 0x13, b"*.a & b"))),
];

/// Changes after which Go cannot parse a certificate. etcd does not start with one of these in its CA file.
#[rustfmt::skip]
const UNPARSABLE: &[Change<Certificate>] = &[
    ("extension with a large number", |it| it.set_any(LARGE_OID, false, &[5, 0])),
    ("purpose with a large number", |it| it.set(PURPOSES, false, &sequence(&[CLIENT, &der(6, LARGE_OID)]))),
    ("TRUE in BER", |it| it.set(BASIC_CONSTRAINTS, true, b"\x30\x03\x01\x01\x01")),
    ("negative serial", |it| it.serial = vec![0x80, 1]),
    ("underscore in a PrintableString", |it| it.subject.extend(attribute(10, 0x13, b"a_b"))),
    ("UniversalString", |it| it.subject.extend(attribute(10, 0x1c, b"\0\0\0a"))),
    ("an extension twice", |it| it.extensions.extend(vec![(vec![0x88, 0x37, 6], false, vec![5, 0]); 2])),
    ("a policy twice", |it| it.set(POLICIES, false, &sequence(&[POLICY, POLICY]))),
    ("critical subject key id", |it| it.set(SUBJECT_KEY, true, b"\x04\x01\x01")),
    ("critical authority key id", |it| it.set(AUTHORITY_KEY, true, b"\x30\x03\x80\x01\x01")),
    ("key usage of another type", |it| it.set(KEY_USAGE, false, b"\x05\x00")),
    ("address of five bytes", |it| it.set(NAMES, false, &sequence(&[&der(ADDRESS, &[1; 5])]))),
    ("host that is not ASCII", |it| it.set(NAMES, false, &sequence(&[&der(HOST, "bücher".as_bytes())]))),
    ("URI with a named port", |it| it.set(NAMES, false, &sequence(&[&der(URI, b"https://a:b/")]))),
    ("URI with a final dot", |it| it.set(NAMES, false, &sequence(&[&der(URI, b"spiffe://a./b")]))),
    ("no name constraints in their extension", |it| it.set(NAME_CONSTRAINTS, false, b"\x30\x00")),
    ("constraint with a final dot", |it| constrain(it, false, 0xa1, &der(HOST, b"other.example."))),
    ("subtree that is no sequence", |it| it.set(NAME_CONSTRAINTS, false, &sequence(&[&der(0xa1, &der(0xb0, &der(HOST, b"other.example")))]))),
    ("constraint with a broken mask", |it| constrain(it, false, 0xa1, &der(ADDRESS, &[10, 0, 0, 0, 255, 0, 255, 0]))),
];

/// Changes to the shape of a chain.
#[rustfmt::skip]
const SHAPES: &[Change<Chain>] = &[
    ("plain", |_| {}),
    ("root presented", |it| it.presented.push(ROOT)),
    ("presented in the wrong order", |it| it.presented = vec![LEAF, ROOT, INTERMEDIATE, INTERMEDIATE]),
    ("intermediate missing", |it| it.presented = vec![LEAF]),
    ("intermediate in the CA file", |it| (it.presented, it.trusted) = (vec![LEAF], vec![ROOT, INTERMEDIATE])),
    ("only the intermediate trusted", |it| it.trusted = vec![INTERMEDIATE]),
    ("only the leaf trusted", |it| it.trusted = vec![LEAF]),
    ("issued by the root", |it| (it.all[LEAF].1, it.presented) = (ROOT, vec![LEAF])),
    ("self-signed leaf", |it| it.all[LEAF].1 = LEAF),
    ("leaf named like its issuer", |it| it.at(LEAF).subject = it.at(INTERMEDIATE).subject.clone()),
    ("intermediate named like the root", |it| it.at(INTERMEDIATE).subject = it.at(ROOT).subject.clone()),
    ("leaf without a subject", |it| it.at(LEAF).subject.clear()),
    ("issuer in upper case", |it| it.at(LEAF).issuer = Some(upper_case(&it.at(INTERMEDIATE).subject))),
    ("leaf signed by another key", |it| it.all[LEAF].1 = namesake(it, INTERMEDIATE)),
    ("intermediate signed by another key", |it| it.all[INTERMEDIATE].1 = namesake(it, ROOT)),
    ("two roots of one name", |it| { let other = namesake(it, ROOT); it.trusted.insert(0, other) }),
    ("two intermediates of one name", |it| { let other = namesake(it, INTERMEDIATE); it.presented.insert(1, other) }),
    ("expired root before the renewed one", |it| { let old = expired(it, ROOT); it.trusted.insert(0, old) }),
    ("expired intermediate before the renewed one", |it| { let old = expired(it, INTERMEDIATE); it.presented.insert(1, old) }),
    ("cross-signed by an unknown root", |it| {
        let (unknown, copy) = (it.add(Certificate::ca("unknown"), None), it.at(INTERMEDIATE).clone());
        let copy = it.add(copy, Some(unknown));
        it.presented.splice(1..1, [copy, unknown]);
    }),
    ("two intermediates", |it| {
        it.all[LEAF].1 = it.add(Certificate::ca("issuing"), Some(INTERMEDIATE));
        it.presented.push(it.all[LEAF].1);
    }),
    ("unparsable certificate beside the chain", |it| {
        let odd = it.add(Certificate { serial: vec![0x80, 1], ..Certificate::ca("odd") }, None);
        it.presented.push(odd);
    }),
    ("the required policy throughout", |it| {
        it.at(INTERMEDIATE).set(36, true, b"\x30\x03\x80\x01\x00");
        [LEAF, INTERMEDIATE].into_iter().for_each(|at| it.at(at).set(POLICIES, true, &sequence(&[POLICY])));
    }),
];

/// The names of a leaf, and those in constraints. Each of the first meets each of the second of the same kind.
#[rustfmt::skip]
const CONSTRAINED: [(u8, Names, Names); 4] = [
    (HOST, &[b"etcd.example", b"M1.Etcd.example", b"*.etcd.example", b"notetcd.example", b"m1.etcd.example."],
        &[b"etcd.example", b".etcd.example", b"m1.etcd.example", b""]),
    (URI, &[b"spiffe://etcd.example/m1", b"spiffe://a.etcd.example/arn:aws", b"https://me@etcd.example?100%", b"https://other.example:1/", b"urn:uuid:1", b"https://10.0.0.1/"],
        &[b"etcd.example", b".etcd.example", b""]),
    (EMAIL, &[b"a@etcd.example", b"b@m1.etcd.example", b"nobody"], &[b"etcd.example", b".etcd.example", b"a@etcd.example", b""]),
    (ADDRESS, &[&[10, 0, 0, 1], &[127, 0, 0, 1], &[1; 16]], &[&[10, 0, 0, 0, 255, 0, 0, 0], &[0; 32]]),
];

fn upper_case(name: &[u8]) -> Vec<u8> {
    // The value begins after the headers of the set, the sequence, the identifier and the string.
    [
        &name[..11.min(name.len())],
        &name.get(11..).unwrap_or_default().to_ascii_uppercase(),
    ]
    .concat()
}

/// Adds a certificate that differs from the one at `index` only in its key.
fn namesake(chain: &mut Chain, index: usize) -> usize {
    let (original, issuer) = chain.all[index].clone();
    let key = Certificate::new("").key;
    chain.add(
        Certificate { key, ..original },
        Some(issuer).filter(|it| *it != index),
    )
}

fn expired(chain: &mut Chain, index: usize) -> usize {
    let (original, issuer) = chain.all[index].clone();
    let years = [2010, 2020];
    chain.add(Certificate { years, ..original }, Some(issuer))
}

/// `list` is the tag of the permitted or the excluded subtrees.
fn constrain(ca: &mut Certificate, is_critical: bool, list: u8, name: &[u8]) {
    ca.set(
        NAME_CONSTRAINTS,
        is_critical,
        &sequence(&[&der(list, &sequence(&[name]))]),
    );
}

fn variation(name: impl Into<String>, apply: impl Fn(&mut Chain) + 'static) -> Variation {
    Variation {
        name: name.into(),
        apply: Box::new(apply),
    }
}

fn at_positions(
    changes: &'static [Change<Certificate>],
    count: usize,
) -> impl Iterator<Item = Variation> {
    let at = |at: usize, (name, change): Change<Certificate>| {
        variation(format!("{}: {name}", POSITIONS[at]), move |it| {
            change(it.at(at))
        })
    };
    changes
        .iter()
        .flat_map(move |it| (0..count).map(move |position| at(position, *it)))
}

/// The variations that can be combined freely, because etcd can still read its CA file.
pub(super) fn combinable() -> Vec<Variation> {
    let mut all: Vec<_> = at_positions(FIELDS, 3).collect();
    all.extend(SHAPES.iter().map(|(name, change)| variation(*name, change)));
    let others = [
        ("host", der(HOST, b"etcd.example")),
        ("email address", der(EMAIL, b"etcd.example")),
        (
            "directory name",
            der(DIRECTORY, &sequence(&[&attribute(10, UTF8, b"other")])),
        ),
    ];
    for (kind, name) in others {
        for (at, is_critical) in [
            (LEAF, true),
            (INTERMEDIATE, true),
            (INTERMEDIATE, false),
            (ROOT, true),
        ] {
            let (title, name) = (
                format!(
                    "{}: permitted {kind}, critical {is_critical}",
                    POSITIONS[at]
                ),
                name.clone(),
            );
            all.push(variation(title, move |it| {
                constrain(it.at(at), is_critical, 0xa0, &name)
            }));
        }
    }
    all
}

/// The other variations.
pub(super) fn single() -> Vec<Variation> {
    let mut all: Vec<_> = at_positions(UNPARSABLE, 2).collect();
    for (tag, names, bases) in CONSTRAINED {
        let pairs = names
            .iter()
            .flat_map(|name| bases.iter().map(move |base| (*name, *base)));
        for ((name, base), at) in pairs.zip([INTERMEDIATE, ROOT].into_iter().cycle()) {
            for (verb, list) in [("permits", 0xa0), ("excludes", 0xa1)] {
                let title = format!(
                    "{} {verb} {:?} for {}",
                    POSITIONS[at],
                    base.escape_ascii().to_string(),
                    name.escape_ascii()
                );
                all.push(variation(title, move |it| {
                    it.at(LEAF).set(NAMES, false, &sequence(&[&der(tag, name)]));
                    constrain(it.at(at), true, list, &der(tag, base));
                }));
            }
        }
    }
    all
}
