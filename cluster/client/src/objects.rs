//! Requests about nodes, storage, exports and tokens.

use ureq::http::Method;

use crate::{Client, Reply, segment};
use ashlar_api::{
    AddDeviceRequest, AllowHostRequest, AnaState, AnaStateRequest, AttachVolumeRequest, ChapRequest,
    CheckRequest, CheckView, CloneVolumeRequest, CreateHostRequest, CreateJoinTokenRequest,
    CreateSnapshotRequest, CreateTargetRequest, CreateTokenRequest, CreateVolumeRequest, CreatedTokenView,
    DataLossView, DeviceList, DeviceRemovalView, DeviceView, DiffView, EventList, EventQuery,
    ExplanationView, GroupList, GroupView, HostList, HostView, JoinTokenList, JoinTokenSummary,
    JoinTokenView, LoadHistoryView, LoadView, MaintenanceRequest, MemberList, MemberView, MoveGroupRequest,
    OperationList, OperationView, PinGroupRequest, PlanView, PlannedChange, RemovalView, RenameGroupRequest,
    ReopenDeviceRequest, ReopenVolumeRequest, ReplaceDeviceRequest, ReplacementView, RestoreSnapshotRequest,
    SalvageRequest, SalvageView, Selector, SnapshotList, SnapshotView, StatusView, TargetList, TargetView,
    TokenList, TokenView, UpdateDeviceRequest, UpdateGroupRequest, UpdateHostRequest, UpdateNodeRequest,
    UpdateTargetRequest, UpdateVolumeRequest, VolumeList, VolumeView,
};

/// Appends the query for `selector` to `path`.
pub(crate) fn with_selector(path: &str, selector: Option<&Selector>) -> String {
    selector.map_or_else(|| path.to_owned(), |it| format!("{path}?selector={}", segment(&it.to_string())))
}

/// Returns the query string that selects `node`, if there is one.
/// Returns the query of a removal, which is forced if the caller has `accepted` a loss.
fn removal_query(accepted: Option<&DataLossView>) -> String {
    accepted.map(|loss| format!("?force=true&accept_loss={}", loss.token)).unwrap_or_default()
}

fn node_query(node: Option<&str>) -> String {
    node.map(|node| format!("?node={}", segment(node))).unwrap_or_default()
}

impl Client {
    /// `GET /v1/status`
    pub fn status(&self) -> Reply<StatusView> {
        self.get("/v1/status")
    }

    /// `GET /v1/load`
    pub fn load(&self) -> Reply<LoadView> {
        self.get("/v1/load")
    }

    /// `GET /v1/load/history` or `GET /v1/volumes/{name}/load`, for the last hour
    pub fn load_history(&self, volume: Option<&str>) -> Reply<LoadHistoryView> {
        match volume {
            Some(name) => self.get(&format!("/v1/volumes/{}/load", segment(name))),
            None => self.get("/v1/load/history"),
        }
    }

    /// `GET /v1/events`
    pub fn events(&self, query: &EventQuery) -> Reply<EventList> {
        let mut parts = vec![format!("severity={}", query.severity.unwrap_or_default().as_str())];
        parts.extend(query.before.map(|id| format!("before={id}")));
        parts.extend(query.after.map(|id| format!("after={id}")));
        parts.extend(query.limit.map(|limit| format!("limit={limit}")));
        parts.extend(query.actor.as_ref().map(|actor| format!("actor={}", segment(actor))));
        self.get(&format!("/v1/events?{}", parts.join("&")))
    }

    /// `GET /v1/openapi.json`
    pub fn openapi(&self) -> Reply<serde_json::Value> {
        self.get("/v1/openapi.json")
    }

    /// `GET /v1/nodes`
    pub fn nodes(&self) -> Reply<MemberList> {
        self.get("/v1/nodes")
    }

    /// `GET /v1/nodes/{name}`
    pub fn node(&self, name: &str) -> Reply<MemberView> {
        self.get(&format!("/v1/nodes/{}", segment(name)))
    }

    /// `PATCH /v1/nodes/{name}`: roles and labels.
    pub fn update_node(&self, name: &str, request: &UpdateNodeRequest) -> Reply<MemberView> {
        self.send(Method::PATCH, &format!("/v1/nodes/{}", segment(name)), request)
    }

    /// `DELETE /v1/nodes/{name}`; with an `accepted` loss, also removes a node that has volumes or devices.
    pub fn remove_node(&self, name: &str, accepted: Option<&DataLossView>) -> Reply<RemovalView> {
        self.call(Method::DELETE, &format!("/v1/nodes/{}{}", segment(name), removal_query(accepted)))
    }

    /// `GET /v1/nodes/{name}/sole-paths`
    pub fn sole_paths(&self, name: &str) -> Reply<ashlar_api::SolePathList> {
        self.get(&format!("/v1/nodes/{}/sole-paths", segment(name)))
    }

    /// `PUT /v1/nodes/{name}/drain`, or `DELETE` if `is_draining` is false.
    pub fn drain_node(&self, name: &str, is_draining: bool) -> Reply<MemberView> {
        let method = if is_draining { Method::PUT } else { Method::DELETE };
        self.call(method, &format!("/v1/nodes/{}/drain", segment(name)))
    }

    /// `PUT /v1/nodes/{name}/maintenance`
    pub fn start_maintenance(&self, name: &str, request: &MaintenanceRequest) -> Reply<MemberView> {
        self.send(Method::PUT, &format!("/v1/nodes/{}/maintenance", segment(name)), request)
    }

    /// `DELETE /v1/nodes/{name}/maintenance`
    pub fn end_maintenance(&self, name: &str) -> Reply<MemberView> {
        self.call(Method::DELETE, &format!("/v1/nodes/{}/maintenance", segment(name)))
    }

    /// `GET /v1/plan`; `capacity_bytes` and `labels` describe a node to add.
    pub fn plan(
        &self,
        change: PlannedChange,
        node: &str,
        capacity_bytes: Option<u64>,
        labels: &[(String, String)],
        class: Option<&str>,
    ) -> Reply<PlanView> {
        let mut query = vec![format!("change={}&node={}", change.as_str(), segment(node))];
        query.extend(capacity_bytes.map(|bytes| format!("capacity_bytes={bytes}")));
        let labels: Vec<_> = labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
        query.extend((!labels.is_empty()).then(|| format!("labels={}", segment(&labels.join(",")))));
        query.extend(class.map(|class| format!("class={}", segment(class))));
        self.get(&format!("/v1/plan?{}", query.join("&")))
    }

    /// `POST /v1/cluster/join-tokens`
    pub fn create_join_token(&self, request: &CreateJoinTokenRequest) -> Reply<JoinTokenView> {
        self.send(Method::POST, "/v1/cluster/join-tokens", request)
    }

    /// `GET /v1/cluster/join-tokens`
    pub fn join_tokens(&self) -> Reply<JoinTokenList> {
        self.get("/v1/cluster/join-tokens")
    }

    /// `DELETE /v1/cluster/join-tokens/{id}`
    pub fn revoke_join_token(&self, id: &str) -> Reply<JoinTokenSummary> {
        let path = format!("/v1/cluster/join-tokens/{}", segment(id));
        self.parse(&path, &self.request(Method::DELETE, &path, Vec::new())?)
    }

    /// `GET /v1/cluster/backup`: returns the control state, including its secrets.
    pub fn backup(&self) -> Reply<Vec<u8>> {
        self.request(Method::GET, "/v1/cluster/backup", Vec::new())
    }

    /// `GET /v1/volumes`
    pub fn volumes(&self) -> Reply<VolumeList> {
        self.select_volumes(None)
    }

    /// `GET /v1/volumes`, of the groups that `selector` matches.
    pub fn select_volumes(&self, selector: Option<&Selector>) -> Reply<VolumeList> {
        self.get(&with_selector("/v1/volumes", selector))
    }

    /// `GET /v1/volumes?id=UUID`
    pub fn volume_by_id(&self, id: impl std::fmt::Display) -> Reply<Option<VolumeView>> {
        Ok(self.get::<VolumeList>(&format!("/v1/volumes?id={}", segment(&id.to_string())))?.volumes.pop())
    }

    /// `GET /v1/volumes`, of one group
    pub fn volumes_of(&self, group: &str) -> Reply<VolumeList> {
        self.get(&format!("/v1/volumes?group={}", segment(group)))
    }

    /// `GET /v1/volumes/{name}`
    pub fn volume(&self, name: &str) -> Reply<VolumeView> {
        self.get(&format!("/v1/volumes/{}", segment(name)))
    }

    /// `GET /v1/volumes/{name}/explanation`
    pub fn explain_volume(&self, name: &str) -> Reply<ExplanationView> {
        self.get(&format!("/v1/volumes/{}/explanation", segment(name)))
    }

    /// `POST /v1/volumes`
    pub fn create_volume(&self, request: &CreateVolumeRequest) -> Reply<VolumeView> {
        let names_path =
            request.node.is_none() && matches!(request.backing, ashlar_api::Backing::Image { .. });
        self.for_path(names_path).send(Method::POST, "/v1/volumes", request)
    }

    /// `PATCH /v1/volumes/{name}`: resize or rename.
    pub fn update_volume(&self, name: &str, request: &UpdateVolumeRequest) -> Reply<VolumeView> {
        self.send(Method::PATCH, &format!("/v1/volumes/{}", segment(name)), request)
    }

    /// `POST /v1/volumes/{name}/reopen`
    pub fn reopen_volume(&self, name: &str, request: &ReopenVolumeRequest) -> Reply<VolumeView> {
        self.send(Method::POST, &format!("/v1/volumes/{}/reopen", segment(name)), request)
    }

    /// `DELETE /v1/volumes/{name}`
    pub fn delete_volume(&self, name: &str) -> Reply<()> {
        self.delete(&format!("/v1/volumes/{}", segment(name)))
    }

    /// `DELETE /v1/groups/{name}`
    pub fn delete_group(&self, name: &str, force: bool) -> Reply<()> {
        self.delete(&format!("/v1/groups/{}?force={force}", segment(name)))
    }

    /// `PUT /v1/groups/{name}/temporaries/{tag}`
    pub fn begin_temporaries(&self, group: &str, tag: &str, lifetime_seconds: u32) -> Reply<()> {
        let path = format!("{}?lifetime_seconds={lifetime_seconds}", temporaries_path(group, tag));
        self.request(Method::PUT, &path, Vec::new()).map(drop)
    }

    /// `POST /v1/groups/{name}/temporaries/{tag}`
    pub fn renew_temporaries(&self, group: &str, tag: &str, copy_bytes: Option<u64>) -> Reply<()> {
        let mut path = temporaries_path(group, tag);
        path.extend(copy_bytes.map(|bytes| format!("?copy_bytes={bytes}")));
        self.request(Method::POST, &path, Vec::new()).map(drop)
    }

    /// `DELETE /v1/groups/{name}/temporaries/{tag}`
    pub fn end_temporaries(&self, group: &str, tag: &str, keep_volume: bool) -> Reply<()> {
        self.delete(&format!("{}?keep_volume={keep_volume}", temporaries_path(group, tag)))
    }

    /// `POST /v1/clones`
    pub fn clone_volume(&self, from: &str, name: &str) -> Reply<VolumeView> {
        self.create_clone(&CloneVolumeRequest { from: from.into(), name: name.into(), ..Default::default() })
    }

    /// `POST /v1/clones`, with options.
    pub fn create_clone(&self, request: &CloneVolumeRequest) -> Reply<VolumeView> {
        self.send(Method::POST, "/v1/clones", request)
    }

    /// `POST /v1/volumes/{name}/flatten`: returns the operation, or `None` if the volume is not a clone.
    pub fn flatten_volume(&self, name: &str) -> Reply<Option<OperationView>> {
        let path = format!("/v1/volumes/{}/flatten", segment(name));
        let body = self.request(Method::POST, &path, b"{}".to_vec())?;
        if body.is_empty() { Ok(None) } else { self.parse(&path, &body).map(Some) }
    }

    /// `POST /v1/groups/{name}/rename`
    pub fn rename_group(&self, name: &str, to: &str) -> Reply<GroupView> {
        let request = RenameGroupRequest { to: to.to_owned() };
        self.send(Method::POST, &format!("/v1/groups/{}/rename", segment(name)), &request)
    }

    /// `GET /v1/groups`
    pub fn groups(&self) -> Reply<GroupList> {
        self.select_groups(None)
    }

    /// `GET /v1/groups`, those that `selector` matches.
    pub fn select_groups(&self, selector: Option<&Selector>) -> Reply<GroupList> {
        self.get(&with_selector("/v1/groups", selector))
    }

    /// `GET /v1/groups/{name}`
    pub fn group(&self, name: &str) -> Reply<GroupView> {
        self.get(&format!("/v1/groups/{}", segment(name)))
    }

    /// `PATCH /v1/groups/{name}`
    pub fn update_group(&self, name: &str, request: &UpdateGroupRequest) -> Reply<GroupView> {
        self.send(Method::PATCH, &format!("/v1/groups/{}", segment(name)), request)
    }

    /// `POST /v1/groups/{name}/move`
    pub fn move_group(&self, name: &str, to: &str) -> Reply<GroupView> {
        let request = MoveGroupRequest { to: to.to_owned() };
        self.send(Method::POST, &format!("/v1/groups/{}/move", segment(name)), &request)
    }

    /// `POST /v1/cluster/resume`
    pub fn resume_cluster(&self) -> Reply<()> {
        self.request(Method::POST, "/v1/cluster/resume", Vec::new()).map(drop)
    }

    /// `POST /v1/groups/{name}/salvage`
    pub fn salvage_group(&self, name: &str, request: &SalvageRequest) -> Reply<SalvageView> {
        self.send(Method::POST, &format!("/v1/groups/{}/salvage", segment(name)), request)
    }

    /// `POST /v1/groups/{name}/optimize`: returns the operation.
    pub fn optimize_group(&self, name: &str) -> Reply<OperationView> {
        self.call(Method::POST, &format!("/v1/groups/{}/optimize", segment(name)))
    }

    /// `PUT /v1/groups/{name}/pin`; without `node`, to the present owner.
    pub fn pin_group(&self, name: &str, node: Option<&str>) -> Reply<GroupView> {
        let request = PinGroupRequest { node: node.map(str::to_owned) };
        self.send(Method::PUT, &format!("/v1/groups/{}/pin", segment(name)), &request)
    }

    /// `DELETE /v1/groups/{name}/pin`
    pub fn unpin_group(&self, name: &str) -> Reply<GroupView> {
        self.call(Method::DELETE, &format!("/v1/groups/{}/pin", segment(name)))
    }

    /// `GET /v1/snapshots`, of all groups or of one
    pub fn snapshots(&self, group: Option<&str>) -> Reply<SnapshotList> {
        match group {
            Some(group) => self.get(&format!("/v1/snapshots?group={}", segment(group))),
            None => self.get("/v1/snapshots"),
        }
    }

    /// `GET /v1/snapshots/{name}`
    pub fn snapshot(&self, name: &str) -> Reply<SnapshotView> {
        self.get(&format!("/v1/snapshots/{}", segment(name)))
    }

    /// `POST /v1/snapshots`
    pub fn create_snapshot(&self, name: &str) -> Reply<SnapshotView> {
        self.send(Method::POST, "/v1/snapshots", &CreateSnapshotRequest { name: name.into() })
    }

    /// `POST /v1/snapshots/{name}/restore`
    ///
    /// `name` is `group@snapshot`, or `group@snapshot/volume` to restore only that volume.
    pub fn restore_snapshot(&self, name: &str, force: bool) -> Reply<SnapshotView> {
        let (name, volume) = match name.split_once('/').filter(|(snapshot, _)| snapshot.contains('@')) {
            Some((snapshot, volume)) => (snapshot, Some(volume.to_owned())),
            None => (name, None),
        };
        let path = format!("/v1/snapshots/{}/restore", segment(name));
        self.send(Method::POST, &path, &RestoreSnapshotRequest { volume, force })
    }

    /// `DELETE /v1/snapshots/{name}`
    pub fn delete_snapshot(&self, name: &str) -> Reply<()> {
        self.delete(&format!("/v1/snapshots/{}", segment(name)))
    }

    /// `GET /v1/snapshots/{name}/diff`: returns the extents that changed between snapshot `from` and snapshot
    /// `to` (or the live volume), starting at `offset_bytes`. `volume` is the name within the group.
    pub fn diff(
        &self,
        from: &str,
        to: Option<&str>,
        volume: Option<&str>,
        offset_bytes: u64,
    ) -> Reply<DiffView> {
        let mut path = format!("/v1/snapshots/{}/diff?offset_bytes={offset_bytes}", segment(from));
        for (key, value) in [("to", to), ("volume", volume)] {
            if let Some(value) = value {
                path.push_str(&format!("&{key}={}", segment(value)));
            }
        }
        self.get(&path)
    }

    /// `GET /v1/devices`
    pub fn devices(&self) -> Reply<DeviceList> {
        self.get("/v1/devices")
    }

    /// `GET /v1/devices/{device}`: by UUID or path
    pub fn device(&self, device: &str) -> Reply<DeviceView> {
        self.device_on(device, None)
    }

    /// `GET /v1/devices/{device}`: among the devices of `node`, or of all nodes
    pub fn device_on(&self, device: &str, node: Option<&str>) -> Reply<DeviceView> {
        self.get(&format!("/v1/devices/{}{}", segment(device), node_query(node)))
    }

    /// `PATCH /v1/devices/{device}`
    pub fn set_device_class(&self, device: &str, class: &str) -> Reply<DeviceView> {
        let request = UpdateDeviceRequest { class: class.to_owned() };
        self.send(Method::PATCH, &format!("/v1/devices/{}", segment(device)), &request)
    }

    /// `POST /v1/devices/{device}/replace`
    pub fn replace_device(&self, device: &str, request: &ReplaceDeviceRequest) -> Reply<ReplacementView> {
        self.send(Method::POST, &format!("/v1/devices/{}/replace", segment(device)), request)
    }

    /// `POST /v1/devices/{device}/reopen`
    pub fn reopen_device(&self, device: &str, request: &ReopenDeviceRequest) -> Reply<DeviceView> {
        self.send(Method::POST, &format!("/v1/devices/{}/reopen", segment(device)), request)
    }

    /// `GET /v1/devices/{device}/loss`
    pub fn device_loss(&self, device: &str) -> Reply<DeviceRemovalView> {
        self.get(&format!("/v1/devices/{}/loss", segment(device)))
    }

    /// `GET /v1/disks/{path}/loss`
    pub fn disk_loss(&self, path: &str, node: Option<&str>) -> Reply<DataLossView> {
        self.for_path(node.is_none()).get(&format!("/v1/disks/{}/loss{}", segment(path), node_query(node)))
    }

    /// `GET /v1/disks/{path}/loss?keep_contents=true`: what reopening a device from that disk would lose
    pub fn reopening_loss(&self, path: &str, node: &str) -> Reply<DataLossView> {
        self.get(&format!("/v1/disks/{}/loss?node={}&keep_contents=true", segment(path), segment(node)))
    }

    /// `GET /v1/nodes/{name}/loss`
    pub fn node_loss(&self, name: &str) -> Reply<DataLossView> {
        self.get(&format!("/v1/nodes/{}/loss", segment(name)))
    }

    /// `POST /v1/devices`
    pub fn add_device(&self, request: &AddDeviceRequest) -> Reply<DeviceView> {
        self.for_path(request.node.is_none()).send(Method::POST, "/v1/devices", request)
    }

    /// `DELETE /v1/devices/{device}`: returns the drain operation, or `None` if the device record was
    /// removed. With an `accepted` loss, a faulty device is abandoned.
    pub fn remove_device(
        &self,
        device: &str,
        accepted: Option<&DataLossView>,
    ) -> Reply<Option<OperationView>> {
        let path = format!("/v1/devices/{}{}", segment(device), removal_query(accepted));
        let body = self.request(Method::DELETE, &path, Vec::new())?;
        if body.is_empty() { Ok(None) } else { self.parse(&path, &body).map(Some) }
    }

    /// `GET /v1/operations`
    pub fn operations(&self) -> Reply<OperationList> {
        self.get("/v1/operations")
    }

    /// `GET /v1/operations/{number}`
    pub fn operation(&self, number: u64) -> Reply<OperationView> {
        self.get(&format!("/v1/operations/{number}"))
    }

    /// `DELETE /v1/operations/{number}`: cancels the operation.
    pub fn cancel_operation(&self, number: u64) -> Reply<OperationView> {
        self.call(Method::DELETE, &format!("/v1/operations/{number}"))
    }

    /// `POST /v1/checks`: returns the check's operation.
    pub fn start_check(&self, request: &CheckRequest) -> Reply<OperationView> {
        self.send(Method::POST, "/v1/checks", request)
    }

    /// `GET /v1/checks/{number}`
    pub fn check(&self, number: u64) -> Reply<CheckView> {
        self.get(&format!("/v1/checks/{number}"))
    }

    /// `GET /v1/targets`
    pub fn targets(&self) -> Reply<TargetList> {
        self.get("/v1/targets")
    }

    /// `GET /v1/targets/{name}`
    pub fn target(&self, name: &str) -> Reply<TargetView> {
        self.get(&format!("/v1/targets/{}", segment(name)))
    }

    /// `POST /v1/targets`
    pub fn create_target(&self, request: &CreateTargetRequest) -> Reply<TargetView> {
        self.send(Method::POST, "/v1/targets", request)
    }

    /// `PATCH /v1/targets/{name}`: any host, listen addresses.
    pub fn update_target(&self, name: &str, request: &UpdateTargetRequest) -> Reply<TargetView> {
        self.send(Method::PATCH, &format!("/v1/targets/{}", segment(name)), request)
    }

    /// `DELETE /v1/targets/{name}`; `force` detaches its volumes and disconnects its hosts.
    pub fn delete_target(&self, name: &str, force: bool) -> Reply<()> {
        self.delete(&format!("/v1/targets/{}?force={force}", segment(name)))
    }

    /// `POST /v1/targets/{name}/volumes`, or `POST /v1/targets/{name}/snapshots` for a volume of a snapshot
    pub fn attach_volume(&self, target: &str, request: &AttachVolumeRequest) -> Reply<TargetView> {
        let kind = if request.volume.contains('@') { "snapshots" } else { "volumes" };
        self.send(Method::POST, &format!("/v1/targets/{}/{kind}", segment(target)), request)
    }

    /// `DELETE /v1/targets/{name}/volumes/{volume}`
    pub fn detach_volume(&self, target: &str, volume: &str) -> Reply<()> {
        self.delete(&format!("/v1/targets/{}/volumes/{}", segment(target), segment(volume)))
    }

    /// `POST /v1/targets/{name}/hosts`
    pub fn allow_host(&self, target: &str, host: &str) -> Reply<TargetView> {
        self.allow_hosts(target, &[host.to_owned()])
    }

    /// `POST /v1/targets/{name}/hosts`: allows all of `hosts`, or none.
    pub fn allow_hosts(&self, target: &str, hosts: &[String]) -> Reply<TargetView> {
        let request = AllowHostRequest { host: None, hosts: hosts.to_vec() };
        self.send(Method::POST, &format!("/v1/targets/{}/hosts", segment(target)), &request)
    }

    /// `DELETE /v1/targets/{name}/hosts/{host}`
    pub fn deny_host(&self, target: &str, host: &str) -> Reply<()> {
        self.delete(&format!("/v1/targets/{}/hosts/{}", segment(target), segment(host)))
    }

    /// `PATCH /v1/targets/{name}` with only `any_host`.
    pub fn set_any_host(&self, target: &str, any_host: bool) -> Reply<TargetView> {
        self.update_target(target, &UpdateTargetRequest { any_host: Some(any_host), listen: None })
    }

    /// `PUT /v1/targets/{name}/ana/{group}`
    pub fn set_ana_state(&self, target: &str, group: &str, state: AnaState) -> Reply<TargetView> {
        let path = format!("/v1/targets/{}/ana/{}", segment(target), segment(group));
        self.send(Method::PUT, &path, &AnaStateRequest { state })
    }

    /// `GET /v1/hosts`
    pub fn hosts(&self) -> Reply<HostList> {
        self.get("/v1/hosts")
    }

    /// `GET /v1/hosts/{name}`
    pub fn host(&self, name: &str) -> Reply<HostView> {
        self.get(&format!("/v1/hosts/{}", segment(name)))
    }

    /// `POST /v1/hosts`
    pub fn create_host(&self, request: &CreateHostRequest) -> Reply<HostView> {
        self.send(Method::POST, "/v1/hosts", request)
    }

    /// `PATCH /v1/hosts/{name}`
    pub fn update_host(&self, name: &str, request: &UpdateHostRequest) -> Reply<HostView> {
        self.send(Method::PATCH, &format!("/v1/hosts/{}", segment(name)), request)
    }

    /// `PUT /v1/hosts/{name}/chap`
    pub fn set_chap(&self, name: &str, request: &ChapRequest) -> Reply<HostView> {
        self.send(Method::PUT, &format!("/v1/hosts/{}/chap", segment(name)), request)
    }

    /// `DELETE /v1/hosts/{name}/chap`
    pub fn clear_chap(&self, name: &str) -> Reply<()> {
        self.delete(&format!("/v1/hosts/{}/chap", segment(name)))
    }

    /// `DELETE /v1/hosts/{name}`
    pub fn delete_host(&self, name: &str) -> Reply<()> {
        self.delete(&format!("/v1/hosts/{}", segment(name)))
    }

    /// `GET /v1/tokens`
    pub fn tokens(&self) -> Reply<TokenList> {
        self.get("/v1/tokens")
    }

    /// `POST /v1/tokens`
    pub fn create_token(&self, request: &CreateTokenRequest) -> Reply<CreatedTokenView> {
        self.send(Method::POST, "/v1/tokens", request)
    }

    /// `DELETE /v1/tokens/{name}`: returns the revoked token.
    pub fn revoke_token(&self, name: &str) -> Reply<TokenView> {
        let path = format!("/v1/tokens/{}", segment(name));
        self.parse(&path, &self.request(Method::DELETE, &path, Vec::new())?)
    }
}

fn temporaries_path(group: &str, tag: &str) -> String {
    format!("/v1/groups/{}/temporaries/{}", segment(group), segment(tag))
}
