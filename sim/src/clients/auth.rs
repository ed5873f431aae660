//! An administrator who grants a new user permission for one key, and revokes it while the user writes, reads and
//! watches. Some users authenticate with a certificate, and the others with a token. All other clients act as the
//! server itself, so auth does not affect them.

use std::cell::Cell;
use std::future::poll_fn;
use std::rc::Rc;
use std::time::Duration;

use madsim::task::spawn_local;
use madsim::time::{sleep, timeout};
use metastore_checkers::Failure;
use metastore_checkers::auth::{self, Attempt, Revocation};
use metastore_checkers::history::Ending;
use metastore_checkers::model::Op;
use metastore_core::api::auth::{AuthChange, Caller, Credential, UserPassword};
use metastore_core::api::error::RequestError;
use metastore_core::api::response::{ClientResponse, CommandResponse};
use metastore_core::auth::ROOT;
use metastore_core::watch::Content;
use metastore_proto::authpb::{Permission, permission};
use metastore_proto::etcdserverpb::{
    AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserGrantRoleRequest,
    AuthUserRevokeRoleRequest, WatchCreateRequest,
};

use crate::clients::client::Client;
use crate::clients::permissions::Permissions;
use crate::cluster::Process;
use crate::cluster::channel::Channel;
use crate::cluster::driver::Call;
use crate::runner::sometimes::Situation;
use crate::runner::trace::now;
use crate::story::event::Kind;

const KEY: &[u8] = b"user";
/// The last digits of the names of users with a certificate, and of those among them who have no password.
const WITH_CERTIFICATE: [char; 4] = ['0', '1', '2', '3'];
const WITHOUT_PASSWORD: [char; 1] = ['0'];

/// Runs until the fault phase ends.
pub(crate) async fn run(mut admin: Client, mut user: Client) {
    if let Err(failure) = enable(&mut admin).await {
        return admin.cluster.fail(failure);
    }
    let mut permissions = None;
    while admin.is_active() {
        if permissions.is_none() {
            let name = new_name(&mut admin);
            permissions = Permissions::grant(&mut admin, &name).await;
        }
        if let Some(Err(failure)) = permissions.as_ref().map(|it| it.check(&mut admin)) {
            return admin.cluster.fail(failure);
        }
        let name = new_name(&mut admin);
        if let Some(auth_revision) = grant(&mut admin, &name).await {
            user.caller = Caller::User(name.as_str().into(), credential(&name, auth_revision));
            user = revoke_while_used(&mut admin, user, &name).await;
        }
        change(&mut admin, AuthChange::UserDelete(name.clone())).await;
        change(&mut admin, AuthChange::RoleDelete(name)).await;
    }
}

/// A change with an unknown result may be applied at any time, so no name is used twice.
fn new_name(admin: &mut Client) -> String {
    String::from_utf8_lossy(&admin.unique_word()).into_owned()
}

/// Enables auth, which must succeed once root has its role. A silent failure here would disable all other auth checks.
async fn enable(admin: &mut Client) -> Result<(), Failure> {
    let mut has_root = false;
    while admin.is_active() {
        match try_change(admin, AuthChange::SetEnabled(true)).await {
            Some(Ok(_)) => break,
            Some(Err(error @ RequestError::Auth(_))) if has_root => {
                return Err(Failure::new(
                    "auth",
                    format!("root has its role, and auth cannot be enabled: {error}"),
                ));
            }
            _ => {}
        }
        change(admin, AuthChange::UserAdd(password(ROOT))).await;
        has_root |= change(admin, grant_role(ROOT)).await.is_some();
    }
    Ok(())
}

/// Adds a user and a role of the same name. Returns the resulting auth revision.
pub(super) async fn add_user(admin: &mut Client, name: &str) -> Option<u64> {
    let mut user = password(name);
    user.hash.take_if(|_| name.ends_with(WITHOUT_PASSWORD));
    change(admin, AuthChange::UserAdd(user)).await?;
    change(admin, AuthChange::RoleAdd(name.into())).await?;
    Some(change(admin, grant_role(name)).await?.0)
}

/// Returns the auth revision from which the user has the permission.
async fn grant(admin: &mut Client, name: &str) -> Option<u64> {
    add_user(admin, name).await?;
    let mut auth_revision = None;
    for range in ranges(name) {
        let granted = grant_permission(admin, name, permission::Type::Readwrite, *range);
        auth_revision = Some(granted.await?);
    }
    auth_revision
}

/// Grants a role a permission for a range. Returns the resulting auth revision.
pub(super) async fn grant_permission(
    admin: &mut Client,
    role: &str,
    kind: permission::Type,
    (key, range_end): (&[u8], &[u8]),
) -> Option<u64> {
    let grant = AuthRoleGrantPermissionRequest {
        name: role.into(),
        perm: Some(Permission {
            perm_type: kind.into(),
            key: key.to_vec(),
            range_end: range_end.to_vec(),
        }),
    };
    let (auth_revision, _) = change(admin, AuthChange::RoleGrantPermission(grant)).await?;
    Some(auth_revision)
}

fn credential(name: &str, auth_revision: u64) -> Credential {
    match name.ends_with(WITH_CERTIFICATE) {
        true => Credential::Certificate,
        false => Credential::Login(auth_revision),
    }
}

/// The ranges that a user may use. Only the last one has the key. For half of the users it overlaps another.
fn ranges(name: &str) -> &'static [(&'static [u8], &'static [u8])] {
    match name.ends_with(['0', '2', '4', '6', '8']) {
        true => &[(KEY, b"")],
        false => &[(b"u", b"us"), (b"ur", b"v")],
    }
}

async fn revoke_while_used(admin: &mut Client, user: Client, name: &str) -> Client {
    let is_over = Rc::new(Cell::new(false));
    let watching = spawn_local(watch(
        user.cluster.process(user.member),
        user.caller.clone(),
        Rc::clone(&is_over),
    ));
    let using = spawn_local(use_key(user, Rc::clone(&is_over)));
    sleep(Duration::from_millis(admin.rng.between(1, 1000))).await;
    let (key, range_end) = ranges(name).last().expect("a range has the key");
    let revoke = match admin.rng.index(5) {
        0 => AuthChange::UserDelete(name.into()),
        1 => AuthChange::RoleDelete(name.into()),
        2 => AuthChange::UserChangePassword(password(name)),
        3 => AuthChange::UserRevokeRole(AuthUserRevokeRoleRequest {
            name: name.into(),
            role: name.into(),
        }),
        _ => AuthChange::RoleRevokePermission(AuthRoleRevokePermissionRequest {
            role: name.into(),
            key: key.to_vec(),
            range_end: range_end.to_vec(),
        }),
    };
    // A certificate does not depend on the password.
    let keeps_permission =
        name.ends_with(WITH_CERTIFICATE) && matches!(revoke, AuthChange::UserChangePassword(_));
    let (begun, revoked, ended) = (now(), change(admin, revoke).await, now());
    if admin.is_active() {
        let secret = Op::put(KEY.into(), admin.unique_word());
        admin.perform(secret).await;
        sleep(Duration::from_millis(300)).await;
    }
    is_over.set(true);
    let (user, mut attempts) = using.await.expect("no panic");
    attempts.extend(watching.await.expect("no panic"));
    let revocation = revoked.map(|(_, revision)| match keeps_permission {
        true => Revocation::NEVER,
        false => Revocation {
            begun,
            ended,
            revision,
        },
    });
    let is_kept = keeps_permission && revoked.is_some();
    let some = &admin.cluster.sometimes;
    some.saw_if(is_kept, Situation::CertificateOutlivedPassword);
    if let Some(Err(failure)) = revocation.map(|it| auth::check(it, &attempts)) {
        admin.cluster.fail(failure);
    }
    user
}

async fn use_key(mut user: Client, is_over: Rc<Cell<bool>>) -> (Client, Vec<Attempt>) {
    let mut attempts = Vec::new();
    while user.is_active() && !is_over.get() {
        user.pick_member();
        let op = match user.rng.index(3) {
            0 => Op::put(KEY.into(), user.unique_word()),
            kind => Op::Read {
                key: KEY.into(),
                end: Vec::new(),
                revision: 0,
                serializable: kind == 1,
            },
        };
        let (is_linearizable, begun) = (!op.is_serializable(), now());
        let ending = user.perform(op).await;
        if ending.revision().is_some() || matches!(ending, Ending::Refused(RequestError::Auth(_))) {
            attempts.push(Attempt {
                time: is_linearizable.then_some((begun, now())),
                revision: ending.revision(),
            });
        }
        sleep(Duration::from_millis(user.rng.between(1, 100))).await;
    }
    (user, attempts)
}

async fn watch(
    process: Option<Rc<Process>>,
    caller: Caller,
    is_over: Rc<Cell<bool>>,
) -> Vec<Attempt> {
    let mut attempts = Vec::new();
    let Some(process) = process else {
        return attempts;
    };
    let (streams, stream) = (
        &process.watch_streams,
        process.watch_streams.open_as(caller),
    );
    let request = WatchCreateRequest {
        key: KEY.into(),
        ..WatchCreateRequest::default()
    };
    streams.create(process.clock.at(now()), stream, &request);
    while !is_over.get() {
        match timeout(
            Duration::from_millis(100),
            poll_fn(|cx| streams.poll_next(stream, cx)),
        )
        .await
        {
            Ok(Ok((response, _))) if matches!(response.content, Content::Events(_)) => {
                attempts.push(Attempt {
                    time: None,
                    revision: Some(response.revision),
                });
            }
            Ok(Err(_)) => break,
            _ => {}
        }
    }
    streams.close(stream);
    attempts
}

/// The auth revision and the revision of the keys, if the change is acknowledged.
async fn change(admin: &mut Client, change: AuthChange) -> Option<(u64, i64)> {
    try_change(admin, change).await?.ok()
}

/// Like [`change`], but also returns the error of a rejected change. Returns `None` if there was no response.
async fn try_change(
    admin: &mut Client,
    change: AuthChange,
) -> Option<Result<(u64, i64), RequestError>> {
    sleep(Duration::from_millis(20)).await;
    admin.pick_member();
    let process = admin
        .cluster
        .process(admin.member)
        .filter(|_| admin.is_active())?;
    let (trace, number, member) = (&admin.cluster.trace, admin.number, admin.member);
    let words = format_args!("client {number} asks m{member}: {change:?}");
    trace.detail(words);
    trace.keep(member, || (Kind::AuthChange, words.to_string()));
    let answer = Channel::new();
    process
        .inbox
        .push(Call::Command(change.into(), answer.clone()));
    let result = answer
        .recv_until(Some(now() + Duration::from_secs(2)))
        .await?;
    Some(result.map(|response| match response {
        ClientResponse::Applied(CommandResponse::AuthChanged {
            auth_revision,
            revision,
        }) => (auth_revision, revision),
        other => panic!("a change of auth has the response {other:?}"),
    }))
}

fn password(name: &str) -> UserPassword {
    UserPassword {
        name: name.into(),
        hash: Some(Vec::new()),
    }
}

fn grant_role(name: &str) -> AuthChange {
    AuthChange::UserGrantRole(AuthUserGrantRoleRequest {
        user: name.into(),
        role: name.into(),
    })
}
