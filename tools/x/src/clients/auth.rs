//! Runs authentication scenarios over TLS, once with simple tokens and once with JWTs.

use super::Place;
use super::results::Ended;
use super::tls::{Cluster, Tls};
use crate::command::{Child, Failure};

/// Servers with a user `root` whose password is `secret`, and with authentication enabled.
pub(super) struct Servers<'a> {
    tls: &'a Tls,
    lasting: Cluster,
    /// A cluster whose tokens expire after at most three seconds without use.
    expiring: Cluster,
}

impl Servers<'_> {
    /// Tells a runner where the servers and the certificates are.
    pub(super) fn given_to(&self, runner: Child) -> Child {
        runner
            .variable(
                "METASTORE_CLIENTS_TLS",
                self.tls.folder.display().to_string(),
            )
            .variable("METASTORE_CLIENTS_ENDPOINT", &self.lasting.endpoints)
            .variable("METASTORE_CLIENTS_EXPIRING", &self.expiring.endpoints)
    }
}

/// Runs the scenarios with each kind of token. Test names are prefixed with the kind, as in `jwt/NAME`.
pub(super) fn with_each_token(
    place: &Place,
    run: impl Fn(&Servers<'_>) -> Result<Vec<Ended>, Failure>,
) -> Result<Vec<Ended>, Failure> {
    let tls = Tls::new(place, "tls")?;
    let start = |name: &str, flags: &str| -> Result<Cluster, Failure> {
        let server = tls.start(name, 1, &format!("{QUICK} {flags}"))?;
        for words in [
            "user add root:secret",
            "role add root",
            "user grant-role root root",
            "auth enable",
        ] {
            tls.etcdctl(&server, words)?;
        }
        Ok(server)
    };
    let mut ended = Vec::new();
    for (kind, flags, short_life) in TOKENS {
        let servers = Servers {
            tls: &tls,
            lasting: start(kind, flags)?,
            expiring: start(&format!("{kind}-expiring"), &format!("{flags}{short_life}"))?,
        };
        for Ended { name, passed } in run(&servers)? {
            let name = format!("{kind}/{name}");
            ended.push(Ended { name, passed });
        }
    }
    Ok(ended)
}

/// Each kind of token, its flags, and the suffix for those flags that makes tokens expire quickly.
const TOKENS: [(&str, &str, &str); 2] = [
    ("simple", "--auth-token=simple", " --auth-token-ttl=2"),
    (
        "jwt",
        "--auth-token=jwt,sign-method=ES256,priv-key=server.key",
        ",ttl=3s",
    ),
];
const QUICK: &str = "--bcrypt-cost=4 --heartbeat-interval=30 --election-timeout=300";
