//! Generates the gRPC servers and clients for the messages in `src/proto.rs`, without `protoc`.

use tonic_build::manual::{Builder, Method, Service};

const IDENTITY: &[&str] = &["GetPluginInfo", "GetPluginCapabilities", "Probe"];
const CONTROLLER: &[&str] = &[
    "CreateVolume",
    "DeleteVolume",
    "ControllerPublishVolume",
    "ControllerUnpublishVolume",
    "ValidateVolumeCapabilities",
    "ListVolumes",
    "GetCapacity",
    "ControllerGetCapabilities",
    "CreateSnapshot",
    "DeleteSnapshot",
    "ListSnapshots",
    "ControllerExpandVolume",
    "ControllerGetVolume",
];
const NODE: &[&str] = &[
    "NodeStageVolume",
    "NodeUnstageVolume",
    "NodePublishVolume",
    "NodeUnpublishVolume",
    "NodeGetVolumeStats",
    "NodeExpandVolume",
    "NodeGetCapabilities",
    "NodeGetInfo",
];

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let services = [service("Identity", IDENTITY), service("Controller", CONTROLLER), service("Node", NODE)];
    Builder::new().compile(&services);
}

fn service(name: &str, routes: &[&str]) -> Service {
    let service = Service::builder().package("csi.v1").name(name);
    routes.iter().fold(service, |service, route| service.method(method(route))).build()
}

fn method(route: &str) -> Method {
    let mut snake_case = String::new();
    for letter in route.chars() {
        if letter.is_ascii_uppercase() && !snake_case.is_empty() {
            snake_case.push('_');
        }
        snake_case.push(letter.to_ascii_lowercase());
    }
    Method::builder()
        .name(snake_case)
        .route_name(route)
        .input_type(format!("super::{route}Request"))
        .output_type(format!("super::{route}Response"))
        .codec_path("tonic_prost::ProstCodec")
        .build()
}
