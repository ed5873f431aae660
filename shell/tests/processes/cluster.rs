//! Clusters: bootstrap, membership changes, and the loss of members.

mod bootstrap;
mod drop_out;
mod full_disk;
pub(crate) mod hung_disk;
mod leadership;
mod managed;
mod member_folder;
mod membership;
mod no_leader;
mod one_cluster;
mod peer_port;
mod sick_member;
mod tunnels;
