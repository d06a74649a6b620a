//! The options of QEMU and the XML of libvirt that give a virtual machine its volumes over vhost-user-blk.

use ashlar_api::{HostView, TargetView, vhost_socket_path};

use super::{Step, System, quoted};

/// The number of queues of each disk. QEMU's default of one for each virtual CPU may exceed the target's maximum.
const QUEUES: u32 = 4;

/// Returns the instructions, unless the target has no socket. With several `hosts`, the name is a placeholder.
pub(super) fn systems(target: &TargetView, hosts: &[HostView]) -> Vec<System> {
    let Some(directory) = target.vhost_directory.as_ref().filter(|_| !target.namespaces.is_empty()) else {
        return Vec::new();
    };
    let host = match hosts {
        [] => return Vec::new(),
        [host] => host.name.as_str(),
        _ => "HOST",
    };
    let mut options = Vec::new();
    let mut disks = Vec::new();
    for namespace in &target.namespaces {
        let number = namespace.nsid;
        let path = vhost_socket_path(directory, host, namespace.volume_id);
        // A comma ends an option unless it is doubled.
        let socket = quoted(&path.replace(',', ",,"));
        options.push(format!(
            "-chardev socket,id=ashlar{number},path={socket},reconnect-ms=200 \
             -device vhost-user-blk-pci,chardev=ashlar{number},num-queues={QUEUES}"
        ));
        let path = path.replace('&', "&amp;").replace('<', "&lt;").replace('\'', "&apos;");
        disks.push(format!(
            "<disk type='vhostuser' device='disk'>\n  <driver name='qemu' type='raw' queues='{QUEUES}'/>\n  \
             <source type='unix' path='{path}'>\n    <reconnect enabled='yes' timeout='1'/>\n  </source>\n  \
             <target dev='vd{}' bus='virtio'/>\n</disk>",
            disk_letters(disks.len())
        ));
    }
    let qemu = vec![
        Step::new(
            "share the guest's memory; the size must equal that of -m",
            [
                "-m 4G -object memory-backend-memfd,id=ram,size=4G,share=on,prealloc=on -machine memory-backend=ram",
            ],
        ),
        Step::new("add each volume; before QEMU 9.2, write reconnect=1 for reconnect-ms=200", options),
    ];
    let libvirt = vec![
        Step::new(
            "share the guest's memory, in <domain>",
            ["<memoryBacking>\n  <source type='memfd'/>\n  <access mode='shared'/>\n  \
              <allocation mode='immediate'/>\n</memoryBacking>"],
        ),
        Step::new("add each volume, in <devices>", disks),
    ];
    vec![
        System::new("qemu", "QEMU on a node's own machine, with vhost-user-blk", qemu),
        System::new("libvirt", "libvirt on a node's own machine, with vhost-user-blk", libvirt),
    ]
}

/// Returns the letters of the disk at `index`: a to z, then aa and so on.
fn disk_letters(index: usize) -> String {
    let before = if index < 26 { String::new() } else { disk_letters(index / 26 - 1) };
    format!("{before}{}", char::from(b'a' + (index % 26) as u8))
}

#[cfg(test)]
mod tests {
    use ashlar_api::ChapMode;

    use super::super::ConnectHelp;
    use super::super::tests::{host, target};
    use super::*;

    #[test]
    fn each_volume_has_options_and_xml_with_its_socket() {
        let mut target = target(&[], &[]);
        let namespace =
            serde_json::json!({"nsid": 3, "volume": "v", "volume_id": target.id, "size_bytes": 512});
        target.namespaces.push(serde_json::from_value(namespace).unwrap());
        let (one, two) = (host("a", ChapMode::None), host("b", ChapMode::None));
        assert!(systems(&target, std::slice::from_ref(&one)).is_empty());
        target.vhost_directory = Some("/run/v".into());
        assert!(systems(&target, &[]).is_empty());
        let text = ConnectHelp::of(&target, vec![one.clone()], None, None).text();
        let path = "/run/v/a/00000000-0000-0000-0000-000000000001.sock";
        for part in [
            format!("  -chardev socket,id=ashlar3,path={path},reconnect-ms=200 -device vhost-user-blk-pci,"),
            format!("    <source type='unix' path='{path}'>\n"),
            "<target dev='vda' bus='virtio'/>".to_owned(),
            "share=on,prealloc=on".to_owned(),
            "<allocation mode='immediate'/>".to_owned(),
        ] {
            assert!(text.contains(&part), "{part} in {text}");
        }
        assert!(ConnectHelp::of(&target, vec![one, two], None, None).text().contains("/run/v/HOST/"));
        assert_eq!([25, 26, 702].map(disk_letters), ["z", "aa", "aaa"]);
    }
}
