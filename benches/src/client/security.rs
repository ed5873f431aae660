//! The TLS settings and the auth token, which all connections of the process share.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use rustls::crypto::aws_lc_rs;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore};

static TLS: OnceLock<Arc<ClientConfig>> = OnceLock::new();
static TOKEN: OnceLock<String> = OnceLock::new();

#[derive(clap::Args)]
pub(crate) struct Security {
    /// Use TLS, and trust the CA in this file
    #[arg(long)]
    cacert: Option<PathBuf>,
    /// Send this token with every request
    #[arg(long)]
    token: Option<String>,
}

impl Security {
    /// Applies the settings to the whole process. Call it before opening the first connection.
    pub(crate) fn install(self) -> io::Result<()> {
        if let Some(token) = self.token {
            if token.len() >= 127 {
                return Err(io::Error::other("--token must be shorter than 127 bytes"));
            }
            TOKEN.get_or_init(|| token);
        }
        if let Some(path) = self.cacert {
            let mut roots = RootCertStore::empty();
            roots
                .add(CertificateDer::from_pem_file(path).map_err(io::Error::other)?)
                .map_err(io::Error::other)?;
            let mut config =
                ClientConfig::builder_with_provider(aws_lc_rs::default_provider().into())
                    .with_safe_default_protocol_versions()
                    .map_err(io::Error::other)?
                    .with_root_certificates(roots)
                    .with_no_client_auth();
            config.alpn_protocols = vec![b"h2".to_vec()];
            TLS.get_or_init(|| Arc::new(config));
        }
        Ok(())
    }
}

pub(crate) fn token() -> Option<&'static str> {
    TOKEN.get().map(String::as_str)
}

/// The optional TLS layer between HTTP/2 and a non-blocking socket.
pub(crate) struct Encryption(Option<Box<ClientConnection>>);

impl Encryption {
    /// Performs the TLS handshake. The socket must still be in blocking mode.
    pub(crate) fn begin(socket: &mut TcpStream) -> io::Result<Self> {
        let Some(config) = TLS.get() else {
            return Ok(Self(None));
        };
        let mut tls = ClientConnection::new(Arc::clone(config), socket.peer_addr()?.ip().into())
            .map_err(io::Error::other)?;
        tls.complete_io(socket)?;
        Ok(Self(Some(Box::new(tls))))
    }

    /// Reads and decrypts data. It leaves no complete TLS record buffered, because epoll could not report it. `buffer`
    /// must have room for many records.
    pub(crate) fn read(&mut self, socket: &mut TcpStream, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(tls) = &mut self.0 else {
            return socket.read(buffer);
        };
        tls.read_tls(socket)?;
        tls.process_new_packets().map_err(io::Error::other)?;
        tls.reader().read(buffer)
    }

    /// Writes out previously accepted bytes if any are pending. Otherwise it accepts some of `bytes`.
    pub(crate) fn write(&mut self, socket: &mut TcpStream, bytes: &[u8]) -> io::Result<usize> {
        match &mut self.0 {
            None => socket.write(bytes),
            Some(tls) if tls.wants_write() => tls.write_tls(socket).map(|_| 0),
            Some(tls) => tls.writer().write(bytes),
        }
    }

    pub(crate) fn has_unwritten(&self) -> bool {
        self.0.as_ref().is_some_and(|tls| tls.wants_write())
    }
}
