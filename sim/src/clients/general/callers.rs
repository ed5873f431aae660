//! Draws callers, and logs users in.

use std::convert::Infallible;

use metastore_core::api::auth::{Caller, Credential, Login};
use metastore_core::api::command::{Command, Request};
use metastore_core::api::response::CommandResponse;
use metastore_core::auth::token::{self, Claims, SimpleToken};

use super::requests::Draw;
use super::submit;
use crate::cluster::Process;
use crate::reference::difference::same;

impl Draw<'_> {
    /// Any caller, mostly with a valid credential. With `needs_root` it is mostly root.
    pub(super) fn caller(&mut self, needs_root: bool) -> Caller {
        let name = if self.odds(if needs_root { 800 } else { 200 }) {
            "root".into()
        } else {
            self.name()
        };
        let (newest, back) = (
            self.model.auth.revision,
            self.pick(&[0, 0, 0, 0, 0, 0, 1, 2, 8]),
        );
        let revision = newest.saturating_sub(back) + u64::from(self.odds(20));
        match self.client.rng.index(30) {
            0 => Caller::Anonymous,
            1 => Caller::InvalidToken,
            2 => Caller::Server,
            3..14 => Caller::User(name.into(), Credential::Certificate),
            14..23 => Caller::User(name.into(), Credential::Login(revision)),
            _ => Caller::User(name.into(), Credential::Jwt(revision)),
        }
    }
}

/// Announces a login, and checks that both kinds of tokens give back what was put into them, unless they are altered.
pub(super) async fn log_in(mut draw: Draw<'_>, process: &Process) {
    let (user, auth_revision) = (draw.name(), draw.model.auth.revision);
    let login = Login {
        user: user.clone(),
        auth_revision,
        token_digest: draw.client.unique_word(),
    };
    let command = Command::new(Request::Login(login), Caller::Server);
    let Some(CommandResponse::LoggedIn { index }) =
        submit(draw.client, process, command, false).await
    else {
        return;
    };
    let simple = SimpleToken {
        secret: *b"abcdefghABCDEFGH",
        index,
    };
    let signature = |message: &[u8]| crc32c::crc32c(message).to_le_bytes().to_vec();
    let Ok(jwt) = token::sign_jwt((&user, auth_revision), 10, "CRC", |it| {
        Ok::<_, Infallible>(signature(it))
    });
    let (is_altered, is_expired, is_bearer) = (draw.odds(300), draw.odds(300), draw.odds(500));
    let [sent_simple, sent_jwt] = [simple.encode(), jwt].map(|text| {
        let mut bytes = text.into_bytes();
        if is_altered {
            let at = draw.client.rng.index(bytes.len());
            bytes[at] = draw.pick(b"!\xff");
        }
        let header = [b"Bearer ", &bytes[..]].concat();
        let found = token::from_metadata((!is_bearer).then_some(&bytes), Some(&header));
        found.unwrap_or_default().to_vec()
    });
    let claims = Claims::verify(&sent_jwt, "CRC", |message, given| {
        signature(message) == given
    });
    let claims = claims.filter(|it| it.is_valid_at(if is_expired { 10.0 } else { 9.9 }));
    let found = (
        SimpleToken::parse(&sent_simple) == Some(simple),
        claims.map(|it| (it.username, it.revision)),
    );
    let expected = (
        !is_altered,
        (!is_altered && !is_expired).then_some((user, auth_revision)),
    );
    if let Err(why) = same("tokens", &found, &expected) {
        draw.client.cluster.fail_at("auth", process.id, index, why);
    }
}
