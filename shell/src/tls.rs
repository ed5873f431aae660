//! TLS for either clients or peers. All listeners of one side share the same configuration.
//!
//! Each side runs its handshakes on a dedicated thread, so that their cryptography does not delay requests or
//! heartbeats. That thread rereads the files before every handshake. A new certificate, key, CA or revocation list
//! therefore applies from the next connection, and open connections are not affected.

mod certificate;
mod der;
mod extensions;
mod files;
mod keys;
mod name_constraints;
mod path;
mod profile;
mod protocol;
mod self_signed;
mod verifier;

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use anyhow::{Result, anyhow};
use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use tokio::runtime::{Builder, Handle};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tokio_util::either::Either;

pub(crate) use self::certificate::Names;
use self::files::{Configs, DialFlags, Files};
use crate::config::{Config, Endpoint, SecurityConfig, Side, TlsConfig, Url};
use crate::transport::rejection::log_rejection;
use crate::transport::socket::{self, MaybeTlsStream, Stream};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The TLS state of one side. Clones share the same state.
#[derive(Clone)]
pub(crate) struct Tls(Arc<Shared>);

struct Shared {
    side: Side,
    files: Mutex<Files>,
    handshakes: Handle,
    /// Whether the names in a client's certificate count: as a user, or as the address of a member.
    uses_names: bool,
}

impl Tls {
    /// Loads the TLS files of a side, or returns `None` if it has no TLS settings. The data directory must exist.
    ///
    /// # Errors
    /// Fails with a one-line message for the operator if a file cannot be used. As in etcd, that is only a warning if the
    /// side has no listener with TLS.
    pub(crate) fn start(config: &Config, side: Side) -> Result<Option<Self>> {
        Self::load(config, side).or_else(|error| match config.tls_listener(side) {
            Some(_) => Err(error),
            None => {
                tracing::warn!(%error, "ignoring the {side} TLS settings, which no listener uses");
                Ok(None)
            }
        })
    }

    fn load(config: &Config, side: Side) -> Result<Option<Self>> {
        let mut settings = config.security.tls(side).clone();
        settings.auto_tls &= settings.cert_file.is_none();
        if settings.auto_tls {
            let (cert, key) = self_signed::provide(config, side)?;
            (settings.cert_file, settings.key_file) = (Some(cert), Some(key));
        }
        if settings.cert_file.is_none() && settings.trusted_ca_file.is_none() {
            return Ok(None);
        }
        let uses_names = match side {
            Side::Client => settings.client_cert_auth,
            Side::Peer => !settings.skip_client_san_verification,
        };
        let protocol = protocol::Protocol::new(&config.security)?;
        let files = Files::load(side, DialFlags::of(side), settings, protocol)?;
        let handshakes =
            spawn_thread(side).map_err(|error| anyhow!("cannot start a thread: {error}"))?;
        Ok(Some(Self(Arc::new(Shared {
            side,
            files: Mutex::new(files),
            handshakes,
            uses_names,
        }))))
    }

    /// The certificate that this side presents to incoming connections, as DER.
    pub(crate) fn certificate(&self) -> Option<Vec<u8>> {
        self.0.files.lock().certificate()
    }

    /// Rereads the files, and returns each flag with the Unix seconds during which its certificates are valid.
    pub(crate) fn validities(&self) -> Vec<(String, std::ops::Range<i64>)> {
        let mut files = self.0.files.lock();
        files.reload();
        files.validities()
    }

    /// Performs the handshake of an incoming connection. Also returns the names in the client's verified certificate,
    /// if this side uses them. Failures are logged.
    pub(crate) async fn accept(
        &self,
        stream: Stream,
        http1_only: bool,
    ) -> Option<(MaybeTlsStream, Option<Names>)> {
        let remote = socket::remote_address(&stream);
        let accepted = self.handshake(async move |configs| {
            let mut server = configs
                .server
                .ok_or_else(|| io::Error::other("this member has no certificate"))?;
            if http1_only {
                Arc::make_mut(&mut server)
                    .alpn_protocols
                    .retain(|it| it != b"h2");
            }
            TlsAcceptor::from(server).accept(stream).await
        });
        match accepted.await {
            Ok(stream) => {
                let leaf = stream
                    .get_ref()
                    .1
                    .peer_certificates()
                    .and_then(<[_]>::first);
                let names = leaf.filter(|_| self.0.uses_names).map(|it| Names::of(it));
                Some((Either::Right(Box::new(stream.into())), names))
            }
            // Probes connect and leave.
            Err(error)
                if [io::ErrorKind::UnexpectedEof, io::ErrorKind::ConnectionReset]
                    .contains(&error.kind()) =>
            {
                None
            }
            Err(error) => {
                log_rejection(self.0.side, remote, explain(&error));
                None
            }
        }
    }

    /// Performs the handshake of an outgoing connection to this URL. With `checks_names`, the allowed names may also apply
    /// to the other side's certificate, as `Files::check_member` decides.
    pub(crate) async fn connect(
        &self,
        stream: Stream,
        url: &Url,
        checks_names: bool,
    ) -> Result<MaybeTlsStream> {
        let host = match &url.endpoint {
            Endpoint::Tcp { host, .. } => host,
            Endpoint::Unix(_) => "localhost",
        };
        let name = ServerName::try_from(host.to_owned())?;
        let shared = Arc::clone(&self.0);
        let connected = self.handshake(async move |configs| {
            let stream = TlsConnector::from(configs.client)
                .connect(name, stream)
                .await?;
            let chain = stream.get_ref().1.peer_certificates();
            if let Some(leaf) = chain.and_then(<[_]>::first).filter(|_| checks_names) {
                shared
                    .files
                    .lock()
                    .check_member(leaf)
                    .map_err(io::Error::other)?;
            }
            Ok(stream)
        });
        let stream = connected.await.map_err(|error| anyhow!(explain(&error)))?;
        Ok(Either::Right(Box::new(stream.into())))
    }

    /// Runs a handshake on the thread for them. The socket stays with the runtime of the caller.
    async fn handshake<T, F>(
        &self,
        begin: impl FnOnce(Configs) -> F + Send + 'static,
    ) -> io::Result<T>
    where
        T: Send + 'static,
        F: Future<Output = io::Result<T>> + Send,
    {
        let shared = Arc::clone(&self.0);
        let handshake = async move {
            let configs = shared.files.lock().reload();
            begin(configs).await
        };
        // Dropping the set ends the task.
        let mut task = JoinSet::new();
        task.spawn_on(handshake, &self.0.handshakes);
        let ended = timeout(HANDSHAKE_TIMEOUT, task.join_next()).await;
        let ended = ended.map_err(|_| {
            io::Error::other(format!("no TLS handshake within {HANDSHAKE_TIMEOUT:?}"))
        })?;
        ended.expect("the set has a task")?
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Tls").field(&self.0.side).finish()
    }
}

/// Reads the files with which a command or discovery connects to a cluster. The server's certificate is verified by the
/// same rules as that of a peer. `security` restricts the TLS versions and cipher suites.
///
/// # Errors
/// If a file cannot be used. The error names its flag: `flag_prefix`, followed by `cacert`, `cert` or `key`.
pub fn client_config(
    settings: TlsConfig,
    security: Option<&SecurityConfig>,
    flag_prefix: &str,
) -> Result<Arc<rustls::ClientConfig>> {
    let [ca, cert, key] = ["cacert", "cert", "key"].map(|it| format!("{flag_prefix}{it}"));
    let protocol = security
        .map(protocol::Protocol::new)
        .transpose()?
        .unwrap_or_default();
    let flags = DialFlags { ca, cert, key };
    Ok(Files::load(Side::Client, flags, settings, protocol)?
        .reload()
        .client)
}

/// Like [`client_config`], for an HTTP/1.1 client without a certificate. `ca_setting` names the CA file in errors.
pub fn http1_client_config(settings: TlsConfig, ca_setting: &str) -> Result<rustls::ClientConfig> {
    let flags = DialFlags {
        ca: ca_setting.to_owned(),
        ..DialFlags::of(Side::Client)
    };
    let mut files = Files::load(Side::Client, flags, settings, protocol::Protocol::default())?;
    let mut config = Arc::unwrap_or_clone(files.reload().client);
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}

/// The thread ends with the process.
fn spawn_thread(side: Side) -> io::Result<Handle> {
    let runtime = Builder::new_current_thread().build()?;
    let handle = runtime.handle().clone();
    let thread = std::thread::Builder::new().name(format!("tls-{side}"));
    thread.spawn(move || runtime.block_on(std::future::pending::<()>()))?;
    Ok(handle)
}

/// Why a handshake failed, and what to do.
pub(crate) fn explain(error: &io::Error) -> String {
    use rustls::AlertDescription::{BadCertificate, CertificateUnknown};
    use rustls::{CertificateError, Error, InvalidMessage};
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
            "the other side speaks plain text where TLS is expected; use https:// on both sides".into()
        }
        Some(Error::NoCertificatesPresented) => {
            "the client has no certificate; give it one that the trusted CA has issued (etcdctl --cert and --key)".into()
        }
        Some(Error::InvalidCertificate(CertificateError::Other(reason))) => reason.to_string(),
        // The first words are those of etcd, for which scripts search.
        Some(Error::AlertReceived(alert @ (BadCertificate | CertificateUnknown))) => format!(
            "remote error: tls: bad certificate (the TLS alert {alert:?}); the other side has refused the certificate of this \
             member. It must trust its CA (--cacert, or --peer-trusted-ca-file) and accept its names; a peer logs the reason"
        ),
        Some(Error::AlertReceived(alert)) => format!(
            "the other side ended the handshake with the TLS alert {alert:?}; it must trust the CA of this member (--cacert, or --peer-trusted-ca-file), \
             and connect by a name in its certificate"
        ),
        Some(Error::PeerIncompatible(reason)) => {
            format!("no common version or cipher ({reason:?}); see --tls-min-version, --tls-max-version and --cipher-suites")
        }
        _ => error.to_string(),
    }
}
