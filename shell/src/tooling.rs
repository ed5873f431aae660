//! The parts of the server that the `metastore` commands share with it: file formats, IDs, and checks of
//! certificates and of health.

pub use crate::admin::status::is_working_voter;
pub use crate::backup::location::Location;
pub use crate::backup::marker::Marker;
pub use crate::backup::{encoding as backup_encoding, keys as backup_keys, names as backup_names};
pub use crate::cluster::ids::{ClusterIds, initial_ids};
pub use crate::cluster::peer_urls::check_advertised;
pub use crate::cluster::recovery::force_new_cluster;
pub use crate::config::version::supported_version;
pub use crate::http::console::page as console_page;
pub use crate::http::json_method::JsonMethod;
pub use crate::http::probes::{PROBE_KEY, probe_read};
pub use crate::memory::index_bytes_max;
pub use crate::peers::convert::ConversionPeers;
pub use crate::peers::local_task::block_on;
pub use crate::snapshot::{HASH_BYTES, stream as snapshot_stream};
pub use crate::tls::{client_config, http1_client_config};

use crate::config::Config;
use crate::transport::listeners::{self, ListenError};

/// Checks that a member with this configuration could open its client and peer listeners, and closes them again.
pub fn check_listeners(config: &Config) -> Result<(), ListenError> {
    let _clients = listeners::client_listeners(config)?;
    listeners::peer_listeners(config).map(drop)
}

/// Whether a DER certificate is valid for a host name or address.
pub fn certificate_names(certificate: &[u8], host: &str) -> bool {
    crate::tls::Names::of(certificate).include(host)
}
