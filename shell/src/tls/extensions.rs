//! Checks that Go can parse an extension (RFC 5280, section 4.2), and passes on to AWS-LC what Go reads of it.

use std::borrow::Cow;
use std::collections::BTreeSet;

use x509_parser::oid_registry::OID_PKIX_AUTHORITY_INFO_ACCESS;
use x509_parser::prelude::{GeneralName, ParsedExtension, X509Extension};

use super::der::{self, BIT_STRING, BOOLEAN, Element, INTEGER, OCTET_STRING, OID, SEQUENCE};
use super::name_constraints;

/// The extensions that Go parses, by their numbers under 2.5.29.
const SUBJECT_KEY: u8 = 14;
const KEY_USAGE: u8 = 15;
const NAMES: u8 = 17;
const BASIC_CONSTRAINTS: u8 = 19;
const NAME_CONSTRAINTS: u8 = 30;
const CRL_DISTRIBUTION_POINTS: u8 = 31;
const POLICIES: u8 = 32;
const POLICY_MAPPINGS: u8 = 33;
const AUTHORITY_KEY: u8 = 35;
const POLICY_CONSTRAINTS: u8 = 36;
const PURPOSES: u8 = 37;
const INHIBIT_ANY_POLICY: u8 = 54;

/// The tag of the first optional field of a sequence, if that field has fields itself.
const FIRST_FIELD: u8 = 0xa0;

fn number(extension: &X509Extension<'_>) -> Option<u8> {
    match extension.oid.as_bytes() {
        [0x55, 29, number] => Some(*number),
        _ => None,
    }
}

/// Whether Go can parse the extension, or does not try.
pub(super) fn is_well_formed(extension: &X509Extension<'_>) -> bool {
    let value = extension.value;
    let all = |is_valid: fn(&Element<'_>) -> bool| {
        der::sequence(value).is_some_and(|it| it.iter().all(is_valid))
    };
    match (number(extension), extension.parsed_extension()) {
        (Some(SUBJECT_KEY), _) => !extension.critical && der::only(OCTET_STRING, value).is_some(),
        (Some(AUTHORITY_KEY), _) => !extension.critical && der::sequence(value).is_some(),
        (Some(KEY_USAGE), _) => der::only(BIT_STRING, value).is_some(),
        (Some(BASIC_CONSTRAINTS), _) => {
            all(|it| matches!(it, (BOOLEAN, _) | (INTEGER, [..0x80, ..])) && it.1.len() < 5)
        }
        (Some(PURPOSES), _) => all(|it| it.0 == OID) && der::is_strict(value),
        (Some(CRL_DISTRIBUTION_POINTS), _) => all(|it| is_distribution_point(it).is_some()),
        (Some(POLICIES), _) => {
            policies(value).is_some_and(|it| BTreeSet::from_iter(&it).len() == it.len())
        }
        (Some(POLICY_MAPPINGS), _) => {
            all(|it| matches!(fields(it).as_deref(), Some([(OID, _), (OID, _)])))
        }
        (Some(POLICY_CONSTRAINTS), _) => all(|it| matches!(it, (0x80 | 0x81, [..0x80]))),
        (Some(INHIBIT_ANY_POLICY), _) => der::only(INTEGER, value).is_some_and(|it| it.len() < 5),
        (_, ParsedExtension::SubjectAlternativeName(names)) => {
            der::sequence(value).is_some_and(|it| it.len() == names.general_names.len())
                && names.general_names.iter().all(is_well_formed_name)
        }
        (_, ParsedExtension::NameConstraints(constraints)) => {
            all(is_subtree_list)
                && der::is_strict(value)
                && name_constraints::are_well_formed(constraints)
        }
        (Some(NAMES | NAME_CONSTRAINTS), _) => false,
        _ if extension.oid == OID_PKIX_AUTHORITY_INFO_ACCESS => {
            let is_access =
                |it: &Element<'_>| matches!(fields(it).as_deref(), Some([(OID, _), ..]));
            !extension.critical && all(is_access) && der::is_strict(value)
        }
        _ => true,
    }
}

/// Whether Go understands all of the extension, so that it may be critical.
pub(super) fn is_understood(extension: &X509Extension<'_>) -> bool {
    match extension.parsed_extension() {
        ParsedExtension::SubjectAlternativeName(names) => {
            names.general_names.iter().any(name_constraints::is_checked)
        }
        ParsedExtension::NameConstraints(all) => {
            name_constraints::bases(all).all(name_constraints::is_checked)
        }
        _ => matches!(
            number(extension),
            Some(KEY_USAGE | BASIC_CONSTRAINTS | CRL_DISTRIBUTION_POINTS | PURPOSES)
                | Some(POLICIES | POLICY_MAPPINGS | POLICY_CONSTRAINTS | INHIBIT_ANY_POLICY)
        ),
    }
}

/// The value that AWS-LC validates in place of a well-formed extension, or `None` if Go ignores it on the path.
pub(super) fn for_validation<'a>(
    extension: &X509Extension<'a>,
    is_ca: bool,
) -> Option<Cow<'a, [u8]>> {
    let value = extension.value;
    match (number(extension)?, extension.parsed_extension()) {
        (_, ParsedExtension::SubjectAlternativeName(names)) => {
            name_constraints::translate_names(&names.general_names).map(Cow::from)
        }
        (_, ParsedExtension::NameConstraints(all)) if is_ca => {
            name_constraints::translate(all).map(Cow::from)
        }
        // Go does not read the qualifiers of policies, which company CAs often encode wrongly.
        (POLICIES, _) => {
            let bare = policies(value)?
                .into_iter()
                .map(|it| der::write(SEQUENCE, &der::write(OID, it)));
            der::write_list(SEQUENCE, bare).map(Cow::from)
        }
        _ if value == [SEQUENCE, 0] => None,
        (POLICY_CONSTRAINTS, _) => Some(value.into()),
        (KEY_USAGE | BASIC_CONSTRAINTS | POLICY_MAPPINGS | INHIBIT_ANY_POLICY, _) => {
            is_ca.then_some(value.into())
        }
        _ => None,
    }
}

/// The fields of an element that is a sequence.
fn fields<'a>(element: &Element<'a>) -> Option<Vec<Element<'a>>> {
    der::elements(element.1).filter(|_| element.0 == SEQUENCE)
}

/// Whether these are permitted or excluded subtrees. x509-parser does not check the class of their tags.
fn is_subtree_list((tag, subtrees): &Element<'_>) -> bool {
    [FIRST_FIELD, FIRST_FIELD + 1].contains(tag)
        && der::elements(subtrees).is_some_and(|all| all.iter().all(|it| it.0 == SEQUENCE))
}

/// The object identifiers of the policies.
fn policies(value: &[u8]) -> Option<Vec<&[u8]>> {
    let id = |policy| match fields(&policy)?[..] {
        [(OID, id), ..] => Some(id),
        _ => None,
    };
    der::sequence(value)?.into_iter().map(id).collect()
}

/// Go requires the name of a distribution point to be a full name.
fn is_distribution_point(point: &Element<'_>) -> Option<()> {
    match fields(point)?[..] {
        [(FIRST_FIELD, name), ..] => der::elements(der::only(FIRST_FIELD, name)?).map(drop),
        _ => Some(()),
    }
}

fn is_well_formed_name(name: &GeneralName<'_>) -> bool {
    match name {
        GeneralName::RFC822Name(text) | GeneralName::DNSName(text) => text.is_ascii(),
        GeneralName::URI(uri) => name_constraints::host_of_uri(uri).is_some(),
        GeneralName::IPAddress(bytes) => matches!(bytes.len(), 4 | 16),
        GeneralName::Invalid(tag, _) => !matches!(tag.0, 1 | 2 | 6 | 7),
        _ => true,
    }
}
