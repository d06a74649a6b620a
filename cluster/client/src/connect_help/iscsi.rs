//! iSCSI: open-iscsi on Linux, esxcli on ESXi, PowerShell on Windows, QEMU.
//!
//! Secrets appear as placeholders, because the API never returns them.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use ashlar_api::{ChapMode, HostView, TargetView};

use super::{Step, System, quoted};

/// Placeholder for the secret that authenticates the host.
const HOST_SECRET: &str = "HOST-SECRET";
/// Placeholder for the secret that authenticates the target.
const TARGET_SECRET: &str = "TARGET-SECRET";

/// Configures dm-multipath on Linux. Without this file, multipath-tools 0.9 ignores unknown disks
/// (`find_multipaths strict`) and fails I/O as soon as no path is left (`no_path_retry fail`). Retries are 5
/// s apart, so I/O is queued for 5 min, which is enough to restart a node and its machine. The text is a
/// quoted word instead of a here-document, because it may be pasted with indentation.
const MULTIPATH: &str = r#"echo 'defaults {
  find_multipaths yes
}
devices {
  device {
    vendor "^ASHLAR"
    product "^Virtual Disk"
    path_grouping_policy group_by_prio
    prio alua
    hardware_handler "1 alua"
    failback immediate
    no_path_retry 60
  }
}' >/etc/multipath/conf.d/ashlar.conf"#;

/// ESXi has no claim rule for this array and would use one path at a time. Vendor and model match the INQUIRY
/// data.
const SATP_RULE: &str = "esxcli storage nmp satp rule add --satp=VMW_SATP_ALUA --psp=VMW_PSP_RR --claim-option=tpgs_on \
                         --vendor='ASHLAR' --model='Virtual Disk'";

/// Parameters of the generated commands.
struct Login<'a> {
    iqn: &'a str,
    /// The host's IQN, or a placeholder if several hosts may connect.
    host: String,
    /// The CHAP user name without quotes, or a placeholder where the hosts have several.
    user: &'a str,
    chap: ChapMode,
    lun: u32,
    addresses: &'a [SocketAddr],
}

/// Returns the commands for each system that can reach one of `addresses`. `hosts` is the target's allow
/// list.
pub(super) fn systems(target: &TargetView, addresses: &[SocketAddr], hosts: &[HostView]) -> Vec<System> {
    let names: Vec<&String> = hosts.iter().filter_map(|host| host.iqn.as_ref()).collect();
    let modes = hosts.iter().map(|host| host.chap);
    let login = Login {
        user: chap_user(hosts),
        iqn: &quoted(&target.iqn),
        host: if let [only] = names[..] { quoted(only) } else { "HOST-IQN".to_owned() },
        chap: if target.any_host { ChapMode::None } else { strictest(modes) },
        lun: target.namespaces.first().map_or(1, |namespace| namespace.nsid),
        addresses,
    };
    let remote: Vec<_> = addresses.iter().filter(|address| !address.ip().is_loopback()).copied().collect();
    let mut systems = vec![System::new("linux", "Linux over iSCSI, as root, with open-iscsi", login.linux())];
    if !remote.is_empty() {
        let login = Login { addresses: &remote, host: login.host.clone(), ..login };
        systems.push(System::new("esxi", "VMware ESXi over iSCSI", login.esxi()));
        let heading = "Windows over iSCSI, in PowerShell as administrator";
        systems.push(System::new("windows", heading, login.windows()));
    }
    systems.push(System::new("qemu", "QEMU and libiscsi, without a disk on the host", login.qemu()));
    systems
}

/// Returns the user name that all iSCSI hosts have, or a placeholder.
fn chap_user(hosts: &[HostView]) -> &str {
    fn user_of(host: &HostView) -> Option<&str> {
        host.chap_user.as_deref().or(host.iqn.as_deref())
    }
    let users: BTreeSet<&str> = hosts.iter().filter_map(user_of).collect();
    match users.first() {
        Some(user) if users.len() == 1 => user,
        _ if hosts.iter().all(|host| user_of(host) == host.iqn.as_deref()) => "HOST-IQN",
        _ => "CHAP-USER",
    }
}

fn strictest(modes: impl Iterator<Item = ChapMode>) -> ChapMode {
    modes.max_by_key(|mode| *mode as u8).unwrap_or_default()
}

/// The command list of a purely informational step.
const NO_COMMANDS: [&str; 0] = [];

const CHAP: &str = "configure CHAP with the secrets from `ashlar host add` or `ashlar host rotate`";

impl Login<'_> {
    fn linux(&self) -> Vec<Step> {
        let iqn = self.iqn;
        let update =
            |key: &str, value: &str| format!("iscsiadm -m node -T {iqn} -o update -n {key} -v {value}");
        let mut steps =
            vec![Step::new("once: enable the initiator service", ["systemctl enable --now iscsid"])];
        let discover =
            self.addresses.first().map(|at| format!("iscsiadm -m discovery -t sendtargets -p {at}"));
        steps.push(Step::new("discover the targets that this host may access", discover));
        if self.chap != ChapMode::None {
            let mut commands = vec![
                update("node.session.auth.authmethod", "CHAP"),
                update("node.session.auth.username", &quoted(self.user)),
                update("node.session.auth.password", &format!("'{HOST_SECRET}'")),
            ];
            if self.chap == ChapMode::Mutual {
                commands.push(update("node.session.auth.username_in", iqn));
                commands.push(update("node.session.auth.password_in", &format!("'{TARGET_SECRET}'")));
            }
            steps.push(Step { description: CHAP, commands });
        }
        steps.push(Step::new(
            if self.addresses.len() > 1 { "log in, one path per address" } else { "log in" },
            [format!("iscsiadm -m node -T {iqn} --login")],
        ));
        steps.push(Step::new("log in automatically at boot", [update("node.startup", "automatic")]));
        if self.addresses.len() > 1 {
            steps.push(Step::new(
                "once: configure multipath-tools; I/O is queued for 5 minutes if all paths fail",
                [
                    "mkdir -p /etc/multipath/conf.d",
                    MULTIPATH,
                    "systemctl enable --now multipathd",
                    "multipathd reconfigure",
                ],
            ));
            steps.push(Step::new(
                "show the multipath device, which appears under /dev/mapper/",
                ["multipath -ll"],
            ));
        }
        steps.push(Step::new(
            "show the session, and log out",
            ["iscsiadm -m session -P 3".to_owned(), format!("iscsiadm -m node -T {iqn} --logout")],
        ));
        steps
    }

    fn esxi(&self) -> Vec<Step> {
        let mut steps = vec![
            Step::new(
                "once: enable the software iSCSI adapter",
                ["esxcli iscsi software set --enabled=true"],
            ),
            Step::new("once, before discovery: use round-robin path selection", [SATP_RULE]),
            Step::new(
                "find the adapter's name, and use it in place of vmhba64 below",
                ["esxcli iscsi adapter list"],
            ),
        ];
        let chap = |direction: &str, name: &str, secret: &str| {
            format!(
                "esxcli iscsi adapter auth chap set --adapter=vmhba64 --direction={direction} --level=required \
                 --authname={name} --secret='{secret}'"
            )
        };
        if self.chap != ChapMode::None {
            let mut commands = vec![chap("uni", &quoted(self.user), HOST_SECRET)];
            if self.chap == ChapMode::Mutual {
                commands.push(chap("mutual", self.iqn, TARGET_SECRET));
            }
            steps.push(Step { description: CHAP, commands });
        }
        let add = |at: &SocketAddr| {
            format!("esxcli iscsi adapter discovery sendtarget add --adapter=vmhba64 --address={at}")
        };
        steps.push(Step::new("add the discovery portals", self.addresses.iter().map(add)));
        steps.push(Step::new("log in", ["esxcli storage core adapter rescan --adapter=vmhba64"]));
        steps.push(Step::new(
            "verify the connection",
            [
                "esxcli iscsi session list --adapter=vmhba64",
                "esxcli storage core path list",
                "esxcli storage nmp device list",
            ],
        ));
        steps.push(Step::new(
            "copies between volumes of one target are offloaded to the node (XCOPY)",
            NO_COMMANDS,
        ));
        steps
    }

    fn windows(&self) -> Vec<Step> {
        let iqn = powershell(self.iqn);
        let at = |at: &SocketAddr| {
            format!("-TargetPortalAddress {} -TargetPortalPortNumber {}", at.ip(), at.port())
        };
        let mut steps = vec![Step::new(
            "once: enable the initiator service",
            ["Set-Service MSiSCSI -StartupType Automatic", "Start-Service MSiSCSI"],
        )];
        let several = self.addresses.len() > 1;
        if several {
            steps.push(Step::new(
                "once: enable MPIO (requires a reboot)",
                ["Install-WindowsFeature Multipath-IO", "Enable-MSDSMAutomaticClaim -BusType iSCSI"],
            ));
        }
        if self.chap == ChapMode::Mutual {
            steps.push(Step::new(
                "mutual CHAP: set the target's secret from `ashlar host add` or `ashlar host rotate`",
                [format!("Set-IscsiChapSecret -ChapSecret '{TARGET_SECRET}'")],
            ));
        }
        let portal = |address: &SocketAddr| format!("New-IscsiTargetPortal {}", at(address));
        steps.push(Step::new("add the discovery portals", self.addresses.iter().map(portal)));
        let multipath = if several { " -IsMultipathEnabled $true" } else { "" };
        let chap = match self.chap {
            ChapMode::None => String::new(),
            ChapMode::OneWay => self.windows_chap("ONEWAYCHAP"),
            ChapMode::Mutual => self.windows_chap("MUTUALCHAP"),
        };
        let connect = |address: &SocketAddr| {
            let at = at(address);
            format!("Connect-IscsiTarget -NodeAddress {iqn} {at} -IsPersistent $true{multipath}{chap}")
        };
        steps.push(Step::new("log in, now and at every boot", self.addresses.iter().map(connect)));
        steps.push(Step::new(
            "verify the connection",
            ["Get-IscsiSession", "Get-Disk | Where-Object BusType -eq iSCSI"],
        ));
        steps.push(Step::new(
            "copies between volumes of one target are offloaded to the node (ODX)",
            NO_COMMANDS,
        ));
        steps
    }

    fn windows_chap(&self, kind: &str) -> String {
        let name = powershell(&quoted(self.user));
        format!(" -AuthenticationType {kind} -ChapUsername {name} -ChapSecret '{HOST_SECRET}'")
    }

    fn qemu(&self) -> Vec<Step> {
        let Login { iqn, host, lun, .. } = self;
        let Some(at) = self.addresses.first() else { return Vec::new() };
        let chap = self.chap != ChapMode::None;
        let (object, user) = if chap {
            let object = format!("-object secret,id=chap0,data='{HOST_SECRET}' ");
            (object, format!(",user={},password-secret=chap0", quoted(self.user)))
        } else {
            (String::new(), String::new())
        };
        // libiscsi ends the credentials of a URL at the first `@`.
        let in_url = chap && !self.user.contains('@');
        let environment = match chap && !in_url {
            true => format!(
                "LIBISCSI_CHAP_USERNAME={} LIBISCSI_CHAP_PASSWORD='{HOST_SECRET}' ",
                quoted(self.user)
            ),
            false => String::new(),
        };
        let url = |path: &str| {
            if in_url {
                format!("'iscsi://{}%{HOST_SECRET}@{at}{path}'", self.user)
            } else {
                format!("iscsi://{at}{path}")
            }
        };
        vec![
            Step::new(
                "attach the volume to a guest: add these options to qemu-system",
                [format!(
                    "{object}-blockdev driver=iscsi,node-name=disk0,transport=tcp,portal={at},target={iqn},lun={lun},\
                     initiator-name={host}{user} -device virtio-blk-pci,drive=disk0"
                )],
            ),
            Step::new(
                "verify the connection, with libiscsi-bin",
                [
                    format!("{environment}iscsi-ls -i {host} -s {}", url("")),
                    format!("{environment}iscsi-inq -i {host} {}", url(&format!("/{iqn}/{lun}"))),
                ],
            ),
        ]
    }
}

/// Converts a word quoted for a POSIX shell to PowerShell, which differs only in how it escapes quotes.
fn powershell(word: &str) -> String {
    match word.strip_prefix('\'').and_then(|rest| rest.strip_suffix('\'')) {
        Some(inner) => format!("'{}'", inner.replace(r"'\''", "''")),
        None => word.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{help_with, host};
    use super::*;

    const ADDRESSES: [&str; 2] = ["10.0.0.11:3260", "[fd00::11]:3261"];

    fn text(hosts: &[HostView]) -> String {
        help_with(&[], &ADDRESSES, hosts).text()
    }

    #[test]
    fn every_system_has_commands() {
        let text = text(&[]);
        for line in [
            "  iscsiadm -m discovery -t sendtargets -p 10.0.0.11:3260\n",
            "  iscsiadm -m node -T iqn.2026-11.io.ashlar:vm --login\n",
            "  esxcli iscsi adapter discovery sendtarget add --adapter=vmhba64 --address=[fd00::11]:3261\n",
            "  # copies between volumes of one target are offloaded to the node (XCOPY)\n",
            "  # copies between volumes of one target are offloaded to the node (ODX)\n",
            "  New-IscsiTargetPortal -TargetPortalAddress fd00::11 -TargetPortalPortNumber 3261\n",
            "  Connect-IscsiTarget -NodeAddress iqn.2026-11.io.ashlar:vm -TargetPortalAddress 10.0.0.11 \
             -TargetPortalPortNumber 3260 -IsPersistent $true -IsMultipathEnabled $true\n",
            "  -blockdev driver=iscsi,node-name=disk0,transport=tcp,portal=10.0.0.11:3260,\
             target=iqn.2026-11.io.ashlar:vm,lun=1,initiator-name=HOST-IQN -device virtio-blk-pci,drive=disk0\n",
            "  iscsi-inq -i HOST-IQN iscsi://10.0.0.11:3260/iqn.2026-11.io.ashlar:vm/1\n",
            "  multipath -ll\n",
            // Every line is indented, and the command is still intact.
            "  echo 'defaults {\n    find_multipaths yes\n  }\n",
            "      no_path_retry 60\n    }\n  }' >/etc/multipath/conf.d/ashlar.conf\n",
        ] {
            assert!(text.contains(line), "{line} in {text}");
        }
        let manual = include_str!("../../../../docs/hosts/linux.md");
        assert!(manual.contains(MULTIPATH), "the manual has a different multipath configuration");
        for command in [&text, include_str!("../../../../docs/hosts/esxi.md")] {
            // The manual splits the command over two lines.
            assert!(command.replace(" \\\n   ", "").contains(SATP_RULE), "{SATP_RULE} in {command}");
        }
        assert!(!text.contains("nvme connect") && !text.contains("SECRET"), "{text}");
    }

    #[test]
    fn commands_use_the_configured_chap_user() {
        let with =
            |name, user: &str| HostView { chap_user: Some(user.into()), ..host(name, ChapMode::OneWay) };
        let shared = text(&[with("a", "k8s"), with("b", "k8s")]);
        for part in [
            "node.session.auth.username -v k8s\n",
            "--authname=k8s ",
            "-ChapUsername k8s ",
            "initiator-name=HOST-IQN,user=k8s,",
            "iscsi-ls -i HOST-IQN -s 'iscsi://k8s%HOST-SECRET@",
        ] {
            assert!(shared.contains(part), "{part} in {shared}");
        }
        assert!(text(&[with("a", "one"), with("b", "two")]).contains("--authname=CHAP-USER "));
        assert!(text(&[with("a", "me@site")]).contains("LIBISCSI_CHAP_USERNAME=me@site "));
    }

    #[test]
    fn commands_follow_the_chap_mode_of_the_hosts() {
        let one_way = text(&[host("a", ChapMode::OneWay)]);
        for part in [
            "node.session.auth.username -v iqn.2014-08.org.example:a\n",
            "node.session.auth.password -v 'HOST-SECRET'\n",
            "--direction=uni --level=required --authname=iqn.2014-08.org.example:a --secret='HOST-SECRET'\n",
            "-AuthenticationType ONEWAYCHAP -ChapUsername iqn.2014-08.org.example:a -ChapSecret 'HOST-SECRET'\n",
            ",user=iqn.2014-08.org.example:a,password-secret=chap0",
            " -s 'iscsi://iqn.2014-08.org.example:a%HOST-SECRET@10.0.0.11:3260'\n",
            "'iscsi://iqn.2014-08.org.example:a%HOST-SECRET@10.0.0.11:3260/iqn.2026-11.io.ashlar:vm/1'\n",
        ] {
            assert!(one_way.contains(part), "{part} in {one_way}");
        }
        assert!(!one_way.contains("TARGET-SECRET"), "{one_way}");
        let mutual = text(&[host("a", ChapMode::None), host("b", ChapMode::Mutual)]);
        for part in [
            "node.session.auth.username_in -v iqn.2026-11.io.ashlar:vm\n",
            "node.session.auth.password_in -v 'TARGET-SECRET'\n",
            "--direction=mutual --level=required --authname=iqn.2026-11.io.ashlar:vm --secret='TARGET-SECRET'\n",
            "Set-IscsiChapSecret -ChapSecret 'TARGET-SECRET'\n",
            "-AuthenticationType MUTUALCHAP -ChapUsername HOST-IQN",
        ] {
            assert!(mutual.contains(part), "{part} in {mutual}");
        }
    }

    #[test]
    fn words_are_quoted_for_powershell() {
        assert_eq!(powershell("iqn.2026-11.io.ashlar:vm"), "iqn.2026-11.io.ashlar:vm");
        assert_eq!(powershell(&quoted("a$(x)'b")), "'a$(x)''b'");
    }
}
