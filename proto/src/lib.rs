//! The messages and services of etcd's v3 API and of MetaStore's extensions, with one module per protobuf package.
//!
//! Everything here is generated from this crate's `.proto` files. Field numbers are the contract with existing clients
//! and never change. Keys, values and other `bytes` fields are `Vec<u8>`, so a message owns its data and does not pin a
//! receive buffer. The protocol between members is not part of the API; see [`peer`].
//!
//! The `server` feature adds a `<service>_server` module for each service, and `client` adds a `<service>_client`
//! module.

#![forbid(unsafe_code)]

/// Records and events of the key space.
#[allow(missing_docs, clippy::all, clippy::clone_on_ref_ptr)]
pub mod mvccpb {
    include!(concat!(env!("OUT_DIR"), "/mvccpb.rs"));
}

/// Users, roles and permissions.
#[allow(missing_docs, clippy::all, clippy::clone_on_ref_ptr)]
pub mod authpb {
    include!(concat!(env!("OUT_DIR"), "/authpb.rs"));
}

/// The main API: KV, Watch, Lease, Cluster, Maintenance and Auth.
#[allow(missing_docs, clippy::all, clippy::clone_on_ref_ptr)]
pub mod etcdserverpb {
    include!(concat!(env!("OUT_DIR"), "/etcdserverpb.rs"));
}

/// The lock service.
#[allow(missing_docs, clippy::all, clippy::clone_on_ref_ptr)]
pub mod v3lockpb {
    include!(concat!(env!("OUT_DIR"), "/v3lockpb.rs"));
}

/// The election service.
#[allow(missing_docs, clippy::all, clippy::clone_on_ref_ptr)]
pub mod v3electionpb {
    include!(concat!(env!("OUT_DIR"), "/v3electionpb.rs"));
}

/// The standard gRPC health service, package `grpc.health.v1`.
#[allow(missing_docs, clippy::all, clippy::clone_on_ref_ptr)]
pub mod health {
    include!(concat!(env!("OUT_DIR"), "/grpc.health.v1.rs"));
}

/// MetaStore's own services.
#[allow(missing_docs, clippy::all, clippy::clone_on_ref_ptr)]
pub mod metastorepb {
    include!(concat!(env!("OUT_DIR"), "/metastorepb.rs"));
}

pub use metastore::peer::v1 as peer;

/// This nesting mirrors the package name, because the generated code refers to other packages by relative paths.
mod metastore {
    pub(crate) mod peer {
        /// The protocol between members.
        #[allow(missing_docs, clippy::all, clippy::clone_on_ref_ptr)]
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/metastore.peer.v1.rs"));
        }
    }
}

/// An encoded `google.protobuf.FileDescriptorSet` of all API packages, without source positions. Each file comes after
/// its imports. It provides the exact field names that the JSON mapping needs.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Prints only the name of a message, because it holds a secret.
macro_rules! debug_without_fields {
    ($($package:ident::$message:ident),*) => {$(
        impl std::fmt::Debug for $package::$message {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($message)).finish_non_exhaustive()
            }
        }
    )*};
}

debug_without_fields!(
    authpb::User,
    etcdserverpb::AuthenticateRequest,
    etcdserverpb::AuthenticateResponse,
    etcdserverpb::AuthUserAddRequest,
    etcdserverpb::AuthUserChangePasswordRequest
);
