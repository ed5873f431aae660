//! Derives member and cluster ids the way etcd does, so that tools and scripts see the ids they expect.

use std::collections::BTreeMap;

use sha1::{Digest, Sha1};

use crate::config::Url;

/// The ids of a cluster and of its initial members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterIds {
    /// Derived from the member ids.
    pub cluster_id: u64,
    /// The member ids by member name.
    pub members: BTreeMap<String, u64>,
}

/// Derives the ids of a new cluster. A member id is the start of the SHA-1 of the member's sorted peer URLs and the
/// cluster token. The cluster id is the start of the SHA-1 of all member ids in ascending order, as eight big-endian
/// bytes each.
pub fn initial_ids(members: &BTreeMap<String, Vec<Url>>, token: &str) -> ClusterIds {
    let members: BTreeMap<String, u64> = members
        .iter()
        .map(|(name, urls)| (name.clone(), member_id(urls, token)))
        .collect();
    let mut ids: Vec<u64> = members.values().copied().collect();
    ids.sort_unstable();
    let bytes: Vec<u8> = ids.iter().flat_map(|id| id.to_be_bytes()).collect();
    ClusterIds {
        cluster_id: sha1_head(&bytes),
        members,
    }
}

pub(super) fn member_id(urls: &[Url], token: &str) -> u64 {
    let mut urls: Vec<String> = urls.iter().map(ToString::to_string).collect();
    urls.sort_unstable();
    sha1_head(format!("{}{token}", urls.concat()).as_bytes())
}

/// Derives the id of a member that is added later. This works as in [`initial_ids`], with the time in seconds since
/// 1970 in place of the token. The URLs are sorted.
pub(crate) fn added_member_id(urls: &[String], seconds: u64) -> u64 {
    sha1_head(format!("{}{seconds}", urls.concat()).as_bytes())
}

/// The first eight bytes of the SHA-1.
fn sha1_head(bytes: &[u8]) -> u64 {
    let digest = Sha1::digest(bytes);
    u64::from_be_bytes(std::array::from_fn(|i| digest[i]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_default_cluster_has_the_ids_that_etcd_gives_it() {
        let url = "http://localhost:2380".parse().expect("a URL");
        let ids = initial_ids(
            &BTreeMap::from([("default".to_owned(), vec![url])]),
            "etcd-cluster",
        );
        assert_eq!(ids.members["default"], 0x8e9e_05c5_2164_694d);
        assert_eq!(ids.cluster_id, 0xcdf8_1819_4e3a_8c32);
    }

    #[test]
    fn the_ids_of_three_members_are_etcds() {
        let members = [("m1", 12_380), ("m2", 22_380), ("m3", 32_380)].map(|(name, port)| {
            let url = format!("http://127.0.0.1:{port}").parse().expect("a URL");
            (name.to_owned(), vec![url])
        });
        let ids = initial_ids(&BTreeMap::from(members), "etcd-cluster-1");
        let of_members = ["m1", "m2", "m3"].map(|name| ids.members[name]);
        assert_eq!(
            of_members,
            [
                0x8211_f1d0_f64f_3269,
                0x91bc_3c39_8fb3_c146,
                0xfd42_2379_fda5_0e48
            ]
        );
        assert_eq!(ids.cluster_id, 0xef37_ad9d_c622_a7c4);
    }

    #[test]
    fn the_id_of_an_added_member_comes_from_its_urls_and_the_time() {
        let urls = ["http://a:1", "http://b:2"].map(ToOwned::to_owned);
        assert_eq!(added_member_id(&urls, 1_700_000_000), 0x8fa6_c544_4a91_4e68);
    }
}
