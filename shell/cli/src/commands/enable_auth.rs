//! `metastore enable-auth`: does what three calls of etcdctl do, but can be repeated, so that a deployment needs no script.

use anyhow::{Result, ensure};
use metastore_proto::etcdserverpb::{
    AuthEnableRequest, AuthStatusRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
    AuthUserGrantRoleRequest,
};

use super::connection::ClusterFlags;

const ROOT: &str = "root";

/// Create the user root with the password in --user or --password, and enable authentication
///
/// If authentication is enabled already, the command only checks the password.
#[derive(clap::Args)]
pub(super) struct EnableAuth {
    #[command(flatten)]
    cluster: ClusterFlags,
}

impl EnableAuth {
    pub(super) async fn run(self) -> Result<()> {
        let login = self.cluster.credentials.login()?.unwrap_or_default();
        ensure!(
            login.name == ROOT && !login.password.is_empty(),
            "give --user root, and its password in ETCDCTL_PASSWORD"
        );
        let (name, password) = (login.name, login.password);
        let client = self.cluster.credentials.client(&self.cluster.endpoints)?;
        if !client.call(&AuthStatusRequest {}).await?.enabled {
            let add = AuthUserAddRequest {
                name: name.clone(),
                password: password.clone(),
                ..Default::default()
            };
            match client.call(&add).await {
                Err(error) if error.message().ends_with("user name already exists") => {
                    client
                        .call(&AuthUserChangePasswordRequest {
                            name,
                            password,
                            ..Default::default()
                        })
                        .await?;
                }
                added => _ = added?,
            }
            client
                .call(&AuthUserGrantRoleRequest {
                    user: ROOT.into(),
                    role: ROOT.into(),
                })
                .await?;
            client.call(&AuthEnableRequest {}).await?;
        }
        client.header().await?;
        say!("Authentication is enabled.");
        Ok(())
    }
}
