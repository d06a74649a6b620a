//! `/v1/shares`

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use ring::signature::{ED25519, UnparsedPublicKey};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;
use uuid::Uuid;

use super::error::HttpError;
use super::extract::{ApiJson, ApiPath, ApiQuery, Caller};
use super::paging::{TotalCount, list_params};
use super::parse;
use super::security::tenant::Tenant;
use ashlar_api::{AllowMemberRequest, ErrorBody, MemberCommand, MemberRequest, ShareList, ShareView};
use ashlar_control::service::ControlHandle;
use ashlar_state::{
    Action, ApiError, ApiErrorKind, LeaseStep, Name, Reason, ShareStep, VolumeId, VolumeName,
};

pub fn routes() -> OpenApiRouter<ControlHandle> {
    OpenApiRouter::new().routes(routes!(list)).routes(routes!(allow, deny)).routes(routes!(command))
}

/// The volume and the host that the path of a request names.
struct Member {
    volume: VolumeName,
    volume_id: VolumeId,
    host: Name,
    /// The request, for errors.
    what: String,
}

impl Member {
    fn parse(
        control: &ControlHandle,
        verb: &str,
        (volume, host): (String, String),
    ) -> Result<Self, ApiError> {
        let what = format!("{verb} host {host} on share {volume}");
        let volume = parse(VolumeName::parse(&volume), &what)?;
        let host = parse(Name::parse(&host), &what)?;
        let volume_id = control.state().catalog().find_volume(&volume).map_err(|it| it.into_error(&what))?.id;
        Ok(Self { volume, volume_id, host, what })
    }

    fn action(&self, step: ShareStep) -> Action {
        Action::Share { volume: self.volume.clone(), host: self.host.clone(), step }
    }

    fn error(&self, reason: Reason) -> HttpError {
        reason.into_error(&self.what).into()
    }

    fn view(&self, control: &ControlHandle) -> Result<Json<ShareView>, HttpError> {
        let gone =
            || self.error(Reason::new(ApiErrorKind::NotFound, "the share has lost its members meanwhile"));
        ShareView::find(&control.state(), self.volume_id.0).map(Json).ok_or_else(gone)
    }
}

list_params! {
    struct ListParams {
        /// Lists only the share of the volume with this UUID.
        id: Option<Uuid>,
    }
}

/// List shares
///
/// A volume is listed while at least one machine may mount it as a share.
#[utoipa::path(
    get, path = "/v1/shares", operation_id = "list_shares", tag = "shares", params(ListParams),
    responses((status = 200, body = ShareList), (status = 400, body = ErrorBody))
)]
async fn list(
    State(control): State<ControlHandle>,
    Extension(tenant): Extension<Tenant>,
    ApiQuery(params): ApiQuery<ListParams>,
) -> Result<(TotalCount, Json<ShareList>), HttpError> {
    let state = control.state();
    let ids =
        params.id.map_or_else(|| state.exports().shares().keys().map(|id| id.0).collect(), |id| vec![id]);
    let mut shares: Vec<_> = ids.into_iter().filter_map(|id| ShareView::find(&state, id)).collect();
    shares.retain(|share| tenant.sees(&share.volume));
    shares.sort_by(|a, b| a.volume.cmp(&b.volume));
    let (total, shares) = params.page("list shares")?.select(shares.into_iter(), |it| it.volume.clone());
    Ok((total, Json(ShareList { shares })))
}

/// Allow a machine to mount a volume as a share
///
/// Any member may become the server, and then has access to the whole volume.
#[utoipa::path(
    put, path = "/v1/shares/{volume}/members/{host}", operation_id = "allow_member",
    tag = "shares", request_body = AllowMemberRequest,
    params(
        ("volume" = String, Path, description = "Name of the volume, with `/` encoded as `%2F`"),
        ("host" = String, Path, description = "Name of the machine's host")
    ),
    responses((status = 200, body = ShareView), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn allow(
    Caller(control): Caller,
    ApiPath(names): ApiPath<(String, String)>,
    ApiJson(request): ApiJson<AllowMemberRequest>,
) -> Result<Json<ShareView>, HttpError> {
    let member = Member::parse(&control, "allow", names)?;
    control.submit(member.action(ShareStep::Allow(request.key))).await?;
    member.view(&control)
}

/// Take a share away from a machine
///
/// If the machine serves the share, it is fenced, and another member takes over.
#[utoipa::path(
    delete, path = "/v1/shares/{volume}/members/{host}", operation_id = "deny_member", tag = "shares",
    params(
        ("volume" = String, Path, description = "Name of the volume, with `/` encoded as `%2F`"),
        ("host" = String, Path, description = "Name of the machine's host")
    ),
    responses((status = 204), (status = 404, body = ErrorBody))
)]
async fn deny(
    Caller(control): Caller,
    ApiPath(names): ApiPath<(String, String)>,
) -> Result<StatusCode, HttpError> {
    let member = Member::parse(&control, "deny", names)?;
    control.submit(member.action(ShareStep::Deny)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Act as a member of a share
///
/// The signature authorises the command, so that a machine with a viewer's token can take part in a failover.
#[utoipa::path(
    post, path = "/v1/shares/{volume}/members/{host}/commands", operation_id = "member_command",
    tag = "shares", request_body = MemberRequest,
    params(
        ("volume" = String, Path, description = "Name of the volume, with `/` encoded as `%2F`"),
        ("host" = String, Path, description = "Name of the machine's host")
    ),
    responses((status = 200, body = ShareView), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn command(
    // Without an actor, so that only the changes of the server appear in the event log.
    State(unlogged): State<ControlHandle>,
    Caller(control): Caller,
    ApiPath(names): ApiPath<(String, String)>,
    ApiJson(MemberRequest { command, signature }): ApiJson<MemberRequest>,
) -> Result<Json<ShareView>, HttpError> {
    let member = Member::parse(&control, "perform the command of", names)?;
    let state = control.state();
    let (_, key) =
        state.exports().find_member(member.volume_id, &member.host).map_err(|it| member.error(it))?;
    let message = command.signed_bytes(member.volume_id.0, member.host.as_str());
    if UnparsedPublicKey::new(&ED25519, key.0).verify(&message, &signature).is_err() {
        return Err(member.error(Reason::new(ApiErrorKind::Forbidden, "the signature is not the member's")));
    }
    match command {
        MemberCommand::Lease { version, step } => {
            let is_logged = !matches!(step, LeaseStep::Challenge | LeaseStep::Renew);
            let action = member.action(ShareStep::Lease { version, step, target_id: Uuid::new_v4() });
            if is_logged { &control } else { &unlogged }.submit(action).await?;
        }
        MemberCommand::Attach { target } => attach(&unlogged, &member, &target).await?,
    }
    member.view(&control)
}

/// Admits the server of a share to the `target` of its lease.
///
/// If the lease passes to another member meanwhile, the target is deleted, and the remaining steps fail.
async fn attach(control: &ControlHandle, member: &Member, target: &str) -> Result<(), HttpError> {
    let lease =
        control.state().exports().shares().get(&member.volume_id).and_then(|share| share.lease.clone());
    let own = lease.filter(|lease| lease.host == member.host && lease.terms.target.as_str() == target);
    let lost = || member.error(Reason::new(ApiErrorKind::Conflict, "the host does not hold the lease"));
    let target = own.ok_or_else(lost)?.terms.target;
    match control
        .submit(Action::AttachVolume { target: target.clone(), volume: member.volume.clone(), nsid: None })
        .await
    {
        Err(error) if error.kind != ApiErrorKind::Exists => return Err(error.into()),
        _ => {}
    }
    // This revocation changes nothing, but fails unless all gateways have applied the deletion of the previous target.
    control.submit(Action::SetAnyHost { target: target.clone(), any_host: false }).await?;
    control.submit(Action::AllowHosts { target, hosts: [member.host.clone()].into() }).await?;
    Ok(())
}
