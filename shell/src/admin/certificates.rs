//! Watches the expiry of this member's certificates.

use std::sync::Arc;
use std::time::Duration;

use metastore_proto::metastorepb::CertificateStatus;

use super::state::AdminState;
use crate::tls::Tls;

/// A certificate needs renewal in the last fifth of its life, within these bounds. cert-manager renews in the last third.
const NOTICE_SECONDS_MIN: i64 = 15 * 60;
const NOTICE_SECONDS_MAX: i64 = 30 * 24 * 3600;

const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const CHECKS_PER_WARNING: u32 = 60;

/// Reads the certificate files.
pub(crate) fn list(admin: &AdminState) -> Vec<CertificateStatus> {
    let now = chrono::Utc::now().timestamp();
    let all = admin
        .client_tls
        .iter()
        .chain(&admin.dialer.tls)
        .flat_map(Tls::validities);
    all.map(|(flag, valid)| CertificateStatus {
        flag,
        expires_unix_seconds: valid.end,
        seconds_left: valid.end - now,
        needs_renewal: valid.end - now
            < ((valid.end - valid.start) / 5).clamp(NOTICE_SECONDS_MIN, NOTICE_SECONDS_MAX),
    })
    .collect()
}

/// Warns of each certificate that needs renewal, and then again every hour.
pub(crate) async fn monitor(admin: Arc<AdminState>) {
    let mut warned = Vec::new();
    for check in (0..CHECKS_PER_WARNING).cycle() {
        warned.retain(|_| check > 0);
        for it in list(&admin) {
            let kind = (
                it.flag.clone(),
                it.expires_unix_seconds,
                it.seconds_left < 0,
            );
            if it.needs_renewal && !warned.contains(&kind) {
                warned.push(kind);
                tracing::warn!(
                    flag = it.flag,
                    "a certificate {}; replace its file, which needs no restart",
                    expiry(&it)
                );
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// The end of a sentence about a certificate.
pub(super) fn expiry(certificate: &CertificateStatus) -> String {
    match certificate.seconds_left.try_into() {
        Ok(left) => format!(
            "expires in {}",
            indicatif::HumanDuration(Duration::from_secs(left))
        ),
        Err(_) => "has expired".into(),
    }
}
