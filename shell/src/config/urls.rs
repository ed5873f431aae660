//! Derives the URLs that a member advertises, and its initial cluster, from the flags and etcd's defaults.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::error::{ConfigError, SettingOrigin};
use super::value::{FlagValues, Value};
use super::{Endpoint, Url};

const DEFAULT_PEER_URL: &str = "http://localhost:2380";

pub(super) fn check_bootstraps(settings: &FlagValues) -> Result<(), ConfigError> {
    let discoveries = ["discovery-srv", "discovery-endpoints"].map(|it| settings.is_given(it));
    let ways = discoveries
        .into_iter()
        .chain([has_initial_cluster(settings)]);
    if ways.filter(|is_given| *is_given).count() > 1 {
        return Err(ConfigError::SeveralBootstraps);
    }
    Ok(())
}

/// Whether `--initial-cluster` is given. etcd cannot tell its own default from no value, and replaces it.
fn has_initial_cluster(settings: &FlagValues) -> bool {
    let Value::Cluster(members) = settings.value("initial-cluster") else {
        return false;
    };
    let is_default = |(name, urls): (&String, &Vec<Url>)| {
        name == "default" && urls.iter().all(|it| it.to_string() == DEFAULT_PEER_URL)
    };
    !members.iter().all(is_default)
}

/// etcd makes this check only if there is no configuration file.
fn check_advertises(settings: &FlagValues) -> Result<(), ConfigError> {
    let is_in_file = matches!(
        settings.setting("listen-client-urls").origin,
        SettingOrigin::File(_)
    );
    match settings.is_given("listen-client-urls")
        && !settings.is_given("advertise-client-urls")
        && !is_in_file
    {
        true => Err(ConfigError::AdvertiseRequired),
        false => Ok(()),
    }
}

pub(super) fn advertised_to_clients(
    settings: &FlagValues,
    default_host: Option<IpAddr>,
) -> Result<Vec<Url>, ConfigError> {
    check_advertises(settings)?;
    advertised(
        settings,
        "advertise-client-urls",
        "listen-client-urls",
        default_host,
    )
}

pub(super) fn advertised_to_peers(
    settings: &FlagValues,
    default_host: Option<IpAddr>,
) -> Result<Vec<Url>, ConfigError> {
    // These URLs must match --initial-cluster, which etcd derives from them only for a member with a name.
    let is_derived = settings.text("name") != "default" && !has_initial_cluster(settings);
    advertised(
        settings,
        "initial-advertise-peer-urls",
        "listen-peer-urls",
        default_host.filter(|_| is_derived),
    )
}

/// The URLs of the flag `name`. If it is not given and the member listens on 0.0.0.0, that listener at `default_host`.
fn advertised(
    settings: &FlagValues,
    name: &'static str,
    listen_flag: &str,
    default_host: Option<IpAddr>,
) -> Result<Vec<Url>, ConfigError> {
    let on_default_host = settings.urls(listen_flag).into_iter().find_map(|url| {
        let port = url
            .socket_address()
            .filter(|it| it.ip().is_unspecified() && it.is_ipv4())?
            .port();
        let host = default_host
            .filter(|_| !settings.is_given(name))?
            .to_string();
        let endpoint = Endpoint::Tcp { host, port };
        Some(vec![Url { endpoint, ..url }])
    });
    on_default_host.map_or_else(|| at_least_one(settings, name), Ok)
}

/// The first advertised address, preferably not one of the loopback interface.
pub(super) fn local_address(
    settings: &FlagValues,
    advertised: &[Url],
    warnings: &mut Vec<String>,
) -> Option<IpAddr> {
    let Value::FeatureGates(gates) = settings.value("feature-gates") else {
        return None;
    };
    warnings.extend(gates.warning());
    gates.sets_local_address().then_some(())?;
    let addresses = advertised
        .iter()
        .filter_map(Url::socket_address)
        .map(|it| it.ip());
    let address = addresses
        .filter(|it| !it.is_unspecified())
        .min_by_key(IpAddr::is_loopback);
    if address.is_none() {
        warnings.push("SetMemberLocalAddr has no effect, because --initial-advertise-peer-urls has no IP address".to_owned());
    }
    address
}

pub(super) fn at_least_one(
    settings: &FlagValues,
    name: &'static str,
) -> Result<Vec<Url>, ConfigError> {
    let urls = settings.urls(name);
    if urls.is_empty() {
        Err(ConfigError::NoUrls(name))
    } else {
        Ok(urls)
    }
}

pub(super) fn initial_cluster(
    settings: &FlagValues,
    name: &str,
    advertised: &[Url],
) -> BTreeMap<String, Vec<Url>> {
    match settings.value("initial-cluster") {
        Value::Cluster(members) if has_initial_cluster(settings) => members,
        _ => BTreeMap::from([(name.to_owned(), advertised.to_vec())]),
    }
}
