//! The requests that the hook makes to the Kubernetes API server, as the service account of its pod.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use metastore_server::config::TlsConfig;
use metastore_server::tooling::http1_client_config;
use reqwest::header::CONTENT_TYPE;
use reqwest::{Client, RequestBuilder, StatusCode};
use serde_json::{Value, json};
use tokio::time::sleep;

const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The limit of `replicas` in the chart. The hook's role names just these pods, so it cannot list any.
const REPLICAS_MAX: usize = 9;

/// How long the kubelets get to learn of a changed ConfigMap before they are made to write it into the volumes.
const WATCH_DELAY: Duration = Duration::from_millis(500);

/// The ConfigMap and the pods of one release.
pub(super) struct Release {
    client: Client,
    namespace_url: String,
    token: String,
    name: String,
}

impl Release {
    pub(super) fn connect(name: &str) -> Result<Self> {
        let read = |file| {
            let path = Path::new(ACCOUNT).join(file);
            fs::read_to_string(&path).with_context(|| path.display().to_string())
        };
        let variable = |name| env::var(name).context("this command runs only in a pod");
        let (host, port) = (
            variable("KUBERNETES_SERVICE_HOST")?,
            variable("KUBERNETES_SERVICE_PORT")?,
        );
        let host = if host.contains(':') {
            format!("[{host}]")
        } else {
            host
        };
        let settings = TlsConfig {
            trusted_ca_file: Some(Path::new(ACCOUNT).join("ca.crt")),
            ..TlsConfig::default()
        };
        let tls = http1_client_config(settings, "the service account's cacert")?;
        let client = Client::builder().tls_backend_preconfigured(tls).no_proxy();
        Ok(Self {
            client: client.timeout(REQUEST_TIMEOUT).build()?,
            namespace_url: format!(
                "https://{host}:{port}/api/v1/namespaces/{}",
                read("namespace")?
            ),
            token: read("token")?,
            name: name.into(),
        })
    }

    /// The list in the ConfigMap, and the pods that its number of replicas stands for. `None` if there is no ConfigMap.
    pub(super) async fn members(&self) -> Result<Option<(String, Vec<String>)>> {
        let map = self.get(&self.config_map()).await?;
        Ok(map.map(|map| {
            let text = |key: &str| map["data"][key].as_str().unwrap_or_default();
            let replicas = self.pod_names().take(text("replicas").parse().unwrap_or(0));
            (text("members").into(), replicas.collect())
        }))
    }

    /// Replaces the list `from` with `to`, and has the kubelets pass it on.
    ///
    /// # Errors
    /// If somebody else has written another list meanwhile.
    pub(super) async fn set_members(&self, from: &str, to: &str) -> Result<()> {
        let path = self.config_map();
        let map = self.get(&path).await?.context("the ConfigMap is gone")?;
        let (present, metadata) = (&map["data"]["members"], &map["metadata"]);
        if present != to {
            ensure!(present == from, "somebody else has changed the list");
            let unchanged = json!({"resourceVersion": metadata["resourceVersion"]});
            self.patch(
                &path,
                json!({"metadata": unchanged, "data": {"members": to}}),
            )
            .await?;
            // That has made this job the owner of the field. Helm's server-side apply would then refuse to change it.
            let owners = json!({"managedFields": metadata["managedFields"]});
            self.patch(&path, json!({"metadata": owners})).await?;
        }
        sleep(WATCH_DELAY).await;
        self.refresh_volumes().await
    }

    /// The pods that exist, by name, and whether each is ready.
    pub(super) async fn pods(&self) -> Result<BTreeMap<String, bool>> {
        let mut found = BTreeMap::new();
        for name in self.pod_names() {
            if let Some(pod) = self.get(&format!("pods/{name}")).await? {
                let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
                found.insert(
                    name,
                    conditions.any(|it| it["type"] == "Ready" && it["status"] == "True"),
                );
            }
        }
        Ok(found)
    }

    /// A kubelet updates the volumes of a pod when the pod changes, and otherwise only after a minute or two.
    pub(super) async fn refresh_volumes(&self) -> Result<()> {
        let annotations = json!({"metastore/list-refreshed": chrono::Utc::now().to_rfc3339()});
        for name in self.pod_names() {
            let change = json!({"metadata": {"annotations": annotations}});
            self.patch(&format!("pods/{name}"), change).await?;
        }
        Ok(())
    }

    fn config_map(&self) -> String {
        format!("configmaps/{}", self.name)
    }

    fn pod_names(&self) -> impl Iterator<Item = String> {
        (0..REPLICAS_MAX).map(|it| format!("{}-{it}", self.name))
    }

    async fn get(&self, path: &str) -> Result<Option<Value>> {
        let request = self.client.get(format!("{}/{path}", self.namespace_url));
        self.send(request)
            .await
            .with_context(|| format!("cannot read {path}"))
    }

    /// Does nothing if the object does not exist.
    async fn patch(&self, path: &str, change: Value) -> Result<()> {
        let request = self.client.patch(format!("{}/{path}", self.namespace_url));
        let request = request.header(CONTENT_TYPE, "application/merge-patch+json");
        let sent = self.send(request.body(change.to_string())).await;
        sent.map(drop)
            .with_context(|| format!("cannot change {path}"))
    }

    async fn send(&self, request: RequestBuilder) -> Result<Option<Value>> {
        let response = request.bearer_auth(&self.token).send().await?;
        let (status, text) = (response.status(), response.text().await?);
        if status == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        ensure!(status.is_success(), "{status}: {}", text.trim());
        Ok(Some(serde_json::from_str(&text)?))
    }
}
