//! Connects to an S3 bucket as the `AWS_*` variables describe, and uploads files to it.

use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context, Result, anyhow, ensure};
use metastore_disk::files::{Files, RealFiles, write_atomically};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::client::{HttpClient, HttpConnector};
use object_store::multipart::MultipartStore;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ClientConfigKey, ClientOptions, ObjectStoreExt, PutPayloadMut, RetryConfig};

use super::encoding::Pieces;
use crate::config::{self, TlsConfig};
use crate::tls;

/// The least that S3 allows. Its 10,000 parts are then 48 GiB.
const PART_BYTES: usize = 5 << 20;
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a request may wait for its response, or for more of it. A whole download may take any time.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

const CA_BUNDLE: &str = "AWS_CA_BUNDLE";
const NO_PROFILES: &str = "profiles and the files in ~/.aws are not read";

/// The objects under a prefix.
pub(super) type Bucket = PrefixStore<AmazonS3>;

/// Opens `BUCKET/PREFIX` without contacting it.
pub(super) fn open(path: &str) -> Result<Bucket> {
    let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
    check_variables(bucket, config::variables())?;
    let variable = |name| std::env::var_os(name).filter(|it| !it.is_empty());
    if ["AWS_PROFILE", "AWS_SHARED_CREDENTIALS_FILE"]
        .into_iter()
        .any(|it| variable(it).is_some())
    {
        tracing::warn!(
            "AWS {NO_PROFILES}; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give this machine a role"
        );
    }
    // object_store 0.14.2 ignores these without a word.
    let kind = std::env::var("AWS_SERVER_SIDE_ENCRYPTION").unwrap_or_default();
    for (name, needed) in [
        ("AWS_SSE_KMS_KEY_ID", "aws:kms"),
        ("AWS_SSE_CUSTOMER_KEY_BASE64", "sse-c"),
    ] {
        if variable(name).is_some() && !kind.starts_with(needed) {
            tracing::warn!("{name} has no effect; set AWS_SERVER_SIDE_ENCRYPTION to {needed}");
        }
    }
    let retry = RetryConfig {
        retry_timeout: RETRY_TIMEOUT,
        ..RetryConfig::default()
    };
    let connector = Connector {
        ca_bundle: variable(CA_BUNDLE).map(Into::into),
    };
    // Only an endpoint that says http:// is plain text.
    let builder = AmazonS3Builder::from_env()
        .with_bucket_name(bucket)
        .with_retry(retry)
        .with_allow_http(true)
        .with_http_connector(connector);
    Ok(PrefixStore::new(
        builder.build().map_err(flatten)?,
        Path::parse(prefix)?,
    ))
}

/// Makes HTTP clients that verify certificates by the same rules as a member does. The default one rejects the
/// self-signed certificates of most private S3 servers, and cannot be built on a machine without CA certificates.
#[derive(Debug)]
struct Connector {
    ca_bundle: Option<PathBuf>,
}

impl Connector {
    fn client(&self, options: &ClientOptions) -> Result<reqwest::Client> {
        let option = |key| options.get_config_value(&key);
        let is_unverified =
            option(ClientConfigKey::AllowInvalidCertificates).is_some_and(|it| it == "true");
        let settings = TlsConfig {
            trusted_ca_file: self.ca_bundle.clone(),
            auto_tls: is_unverified,
            ..TlsConfig::default()
        };
        let tls = tls::http1_client_config(settings, CA_BUNDLE)?;
        // It is shorter for the metadata service, which most machines lack.
        let connect_timeout = option(ClientConfigKey::ConnectTimeout)
            .and_then(|it| config::duration::parse_nanoseconds(&it).ok());
        let mut builder = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            .user_agent(concat!("metastore/", env!("CARGO_PKG_VERSION")))
            .connect_timeout(
                connect_timeout.map_or(READ_TIMEOUT, |it| Duration::from_nanos(it.unsigned_abs())),
            )
            .read_timeout(READ_TIMEOUT);
        if let Some(url) = option(ClientConfigKey::ProxyUrl) {
            let excluded = option(ClientConfigKey::ProxyExcludes)
                .and_then(|it| reqwest::NoProxy::from_string(&it));
            builder = builder.proxy(reqwest::Proxy::all(url)?.no_proxy(excluded));
        }
        Ok(builder.build()?)
    }
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = self
            .client(options)
            .map_err(|error| object_store::Error::Generic {
                store: "S3",
                source: error.into(),
            });
        Ok(HttpClient::new(client?))
    }
}

/// Uploads files, and remembers a multipart upload until it is completed or aborted.
///
/// The parts of an unfinished upload are invisible, but take space for as long as the bucket exists. The outage that
/// interrupts an upload also prevents its abortion, so that is done later, even after a restart.
pub(super) struct Uploader<'a> {
    pub(super) bucket: &'a Bucket,
    /// A local file with the path of the object and the id of the upload, on a line each.
    pub(super) record: &'a std::path::Path,
}

impl Uploader<'_> {
    /// Uploads a file, which appears whole or not at all.
    pub(super) async fn upload(&self, path: &Path, mut pieces: impl Pieces) -> Result<()> {
        self.abort_unfinished().await?;
        let mut part = next_part(&mut pieces).await?;
        if part.content_length() < PART_BYTES {
            return self
                .bucket
                .put(path, part.freeze())
                .await
                .map(drop)
                .map_err(flatten);
        }
        let id = self.bucket.create_multipart(path).await.map_err(flatten)?;
        write_atomically(&RealFiles, self.record, format!("{path}\n{id}").as_bytes())
            .with_context(|| self.cannot("write"))?;
        let mut parts = Vec::new();
        while !part.is_empty() {
            let sending = self.bucket.put_part(path, &id, parts.len(), part.freeze());
            let (sent, next) = tokio::join!(sending, next_part(&mut pieces));
            part = next?;
            parts.push(sent.map_err(flatten)?);
        }
        self.bucket
            .complete_multipart(path, &id, parts)
            .await
            .map_err(flatten)?;
        RealFiles
            .remove(self.record)
            .with_context(|| self.cannot("remove"))
    }

    async fn abort_unfinished(&self) -> Result<()> {
        let record = match fs::read(self.record) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            read => read.with_context(|| self.cannot("read"))?,
        };
        if let Some((path, id)) = String::from_utf8_lossy(&record).split_once('\n')
            && let Err(error) = self
                .bucket
                .abort_multipart(&Path::from(path), &id.to_owned())
                .await
            && !matches!(error, object_store::Error::NotFound { .. })
        {
            // While the bucket does not respond at all, the record is kept. A refusal must not stop the backups.
            if let Err(error @ object_store::Error::Generic { .. }) =
                self.bucket.head(&Path::from(path)).await
            {
                return Err(flatten(error));
            }
            let error = flatten(error).to_string();
            tracing::warn!(
                path,
                error,
                "cannot abort an unfinished upload; allow s3:AbortMultipartUpload, or add a lifecycle rule"
            );
        }
        RealFiles
            .remove(self.record)
            .with_context(|| self.cannot("remove"))
    }

    fn cannot(&self, verb: &str) -> String {
        format!("cannot {verb} {}", self.record.display())
    }
}

/// Collects pieces until they fill a part, or end.
async fn next_part(pieces: &mut impl Pieces) -> Result<PutPayloadMut> {
    let mut part = PutPayloadMut::new();
    while part.content_length() < PART_BYTES
        && let Some(piece) = pieces().await?
    {
        part.push(piece.into());
    }
    Ok(part)
}

/// `object_store` 0.14.2 panics at its first request if it cannot make a URL or a header of its settings. That would end
/// the member. No error quotes a value, which may be a secret.
fn check_variables(
    bucket: &str,
    variables: impl IntoIterator<Item = (String, String)>,
) -> Result<()> {
    let is_name = |text: &str| {
        !text.is_empty()
            && text
                .bytes()
                .all(|it| it.is_ascii_alphanumeric() || b".-_".contains(&it))
    };
    let is_url = |text: &str| {
        text.parse::<http::Uri>()
            .is_ok_and(|it| matches!(it.scheme_str(), Some("http" | "https")))
            && url::Url::parse(text).is_ok()
    };
    ensure!(
        is_name(bucket),
        "a bucket name may contain only letters, digits, dots and dashes"
    );
    for (name, value) in variables {
        if name.starts_with("AWS_")
            && name
                .to_ascii_lowercase()
                .parse::<AmazonS3ConfigKey>()
                .is_ok()
        {
            let is_clean = value.trim() == value && !value.contains(char::is_control);
            ensure!(
                name.contains("CERTIFICATE") || (is_clean && value.is_ascii()),
                "{name} contains a space, a line break or another invalid character; remove it"
            );
            ensure!(
                !name.contains("ENDPOINT") || is_url(&value),
                "{name} must be a URL such as https://s3.example.com:9000"
            );
            ensure!(
                !name.contains("REGION") || is_name(&value),
                "{name} must be a name such as us-east-1"
            );
        }
    }
    Ok(())
}

/// An error of `object_store` repeats the texts of all its sources, except the last ones.
pub(super) fn flatten(error: impl Into<anyhow::Error>) -> anyhow::Error {
    let error = error.into();
    if let Some(handshake) = error.chain().find_map(|it| tls_error(it.downcast_ref()?)) {
        return anyhow!("cannot connect to S3: {}", tls::explain(handshake));
    }
    let (text, cause) = (error.to_string(), error.root_cause().to_string());
    if text.contains("/latest/api/token") {
        anyhow!(
            "no credentials for S3: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give this machine a role; \
             {NO_PROFILES} ({cause})"
        )
    } else if text.contains(&cause) {
        anyhow!(text)
    } else {
        anyhow!("{text}: {cause}")
    }
}

/// The error that has the one of rustls, which reqwest nests in other I/O errors.
fn tls_error(error: &io::Error) -> Option<&io::Error> {
    let inner = error.get_ref()?;
    inner
        .is::<rustls::Error>()
        .then_some(error)
        .or_else(|| tls_error(inner.downcast_ref()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn odd_settings_of_s3_are_refused_by_their_names() {
        for (name, good, odd) in [
            ("AWS_ENDPOINT", "http://s3:9000", "ftp://s3"),
            ("AWS_SECRET_ACCESS_KEY", "secret", "secret "),
        ] {
            let check = |value: &str| check_variables("bucket", [(name.into(), value.into())]);
            assert!(check(good).is_ok() && check(odd).unwrap_err().to_string().starts_with(name));
        }
    }
}
