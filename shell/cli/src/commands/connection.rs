//! The flags with which a command reaches a cluster. Their names and environment variables are those of etcdctl.

use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result};
use metastore_client::{Client, Options};
use metastore_proto::etcdserverpb::{AuthenticateRequest, StatusRequest};
use metastore_server::config::TlsConfig;
use metastore_server::tooling::client_config;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

// These two structs have no doc comment, because clap would use it as the description of each command.
#[derive(Clone, clap::Args)]
pub(super) struct Credentials {
    /// The CA certificate with which to verify the members
    #[arg(long, env = "ETCDCTL_CACERT", value_name = "FILE")]
    pub(super) cacert: Option<PathBuf>,
    /// The client certificate
    #[arg(long, env = "ETCDCTL_CERT", value_name = "FILE", requires = "key")]
    pub(super) cert: Option<PathBuf>,
    /// The private key of the client certificate
    #[arg(long, env = "ETCDCTL_KEY", value_name = "FILE", requires = "cert")]
    pub(super) key: Option<PathBuf>,
    /// Do not verify the certificates of the members
    #[arg(long, env = "ETCDCTL_INSECURE_SKIP_TLS_VERIFY")]
    insecure_skip_tls_verify: bool,
    /// A user with the role root
    #[arg(long, env = "ETCDCTL_USER", hide_env_values = true)]
    #[arg(value_name = "NAME[:PASSWORD]")]
    user: Option<String>,
    /// The password, if --user does not include it. The command does not prompt for one
    #[arg(long, env = "ETCDCTL_PASSWORD", hide_env_values = true)]
    #[arg(requires = "user")]
    password: Option<String>,
}

#[derive(clap::Args)]
pub(super) struct ClusterFlags {
    /// Client URLs, separated by commas. The first one that responds is used
    #[arg(long, env = "ETCDCTL_ENDPOINTS", default_value = "127.0.0.1:2379")]
    pub(super) endpoints: String,
    #[command(flatten)]
    pub(super) credentials: Credentials,
}

impl ClusterFlags {
    /// Returns a client at the first endpoint that responds. Without a login, this needs no quorum.
    pub(super) async fn connect(&self) -> Result<Rc<Client>> {
        let client = self.credentials.client(&self.endpoints)?;
        client.call_any(&StatusRequest {}).await?;
        Ok(client)
    }
}

impl Credentials {
    /// Creates a client for comma-separated endpoints. One without a scheme uses TLS if any TLS flag is set.
    pub(super) fn client(&self, endpoints: &str) -> Result<Rc<Client>> {
        let skips_verify = self.insecure_skip_tls_verify;
        let tls = TlsConfig {
            trusted_ca_file: self.cacert.clone().filter(|_| !skips_verify),
            client_cert_file: self.cert.clone(),
            client_key_file: self.key.clone(),
            auto_tls: skips_verify,
            ..TlsConfig::default()
        };
        let urls = endpoints.split(',').map(|text| {
            let scheme = match (text.contains("://"), tls == TlsConfig::default()) {
                (true, _) => "",
                (false, true) => "http://",
                (false, false) => "https://",
            };
            let url = format!("{scheme}{}", text.trim_end_matches('/'));
            url.parse().with_context(|| format!("endpoint {text:?}"))
        });
        let urls = urls.collect::<Result<_>>()?;
        let options = Options {
            tls: client_config(tls, None, "--")?,
            login: self.login()?,
            connect_timeout: CONNECT_TIMEOUT,
            flag_prefix: "--",
        };
        Ok(Rc::new(Client::new(urls, options)))
    }

    fn login(&self) -> Result<Option<AuthenticateRequest>> {
        let Some(user) = self.user.as_deref() else {
            return Ok(None);
        };
        let separate = self.password.as_deref().map(|password| (user, password));
        let (name, password) = separate
            .or(user.split_once(':'))
            .context("--user needs NAME:PASSWORD, or the password in ETCDCTL_PASSWORD")?;
        Ok(Some(AuthenticateRequest {
            name: name.into(),
            password: password.into(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args, Command, FromArgMatches};

    use super::*;

    #[tokio::test]
    async fn an_unusable_tls_file_is_reported_with_the_flag_of_the_command() {
        for (line, expected) in [
            ("top --cacert /none", "--cacert: cannot read /none"),
            ("top --cert /dev/null --key /none", "--key: cannot read"),
        ] {
            let matches =
                ClusterFlags::augment_args(Command::new("top")).get_matches_from(line.split(' '));
            let flags = ClusterFlags::from_arg_matches(&matches).unwrap();
            let error = format!("{:#}", flags.connect().await.err().unwrap());
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
