// Volumes and their snapshots: create, resize, snapshot, clone and attach.

import { request, url, use } from "../api.js";
import { choiceField, openDialog, selectField, sizeBytes, sizeField, textField } from "../dialog.js";
import { h } from "../dom.js";
import { bytes, count } from "../format.js";
import {
  Filter,
  action,
  actions,
  badge,
  card,
  explained,
  facts,
  link,
  loaded,
  note,
  table,
  time,
} from "../widgets.js";

const filter = new Filter();
const snapshotFilter = new Filter();
const isLogStructured = (volume) => volume.backing.type === "log";

function create() {
  const replicas = [1, 2, 3, 4].map((n) => [n, count(n, "replica")]);
  const codes = ["2+1", "4+2", "8+3"].map((code) => [code, `Erasure code ${code}`]);
  openDialog({
    title: "Create volume",
    body: () => [
      textField("Name", "name", {
        help: "NAME, or GROUP/NAME. The volumes of a group are snapshotted together.",
      }),
      sizeField("Size"),
      selectField(
        "Redundancy",
        "redundancy",
        [["", "Default"], ...replicas, ...codes],
        "By default that of the group, or up to 3 replicas.",
      ),
      selectField(
        "Compression",
        "compression",
        [["", "Default"], ["none"], ["lz4"], ["zstd"]],
        "By default that of the group, or none.",
      ),
      selectField(
        "Encryption",
        "encryption",
        [["", "Default"], ["encrypted"]],
        "By default that of the group, or none. Needs a master key, and cannot be changed later.",
      ),
    ],
    confirm: "Create",
    async submit({ name, redundancy, compression, encryption, ...size }) {
      const policy = redundancy.includes("+")
        ? { erasure_code: redundancy }
        : { replicas: Number(redundancy) || null };
      const body = { name, size_bytes: sizeBytes(size), compression: compression || null, ...policy };
      if (encryption) body.encrypt = true;
      return `Created ${(await request("POST", "/v1/volumes", body)).name}`;
    },
  });
}

function resize({ name, size_bytes }) {
  openDialog({
    title: `Resize ${name}`,
    body: () => sizeField("New size", `Currently ${bytes(size_bytes)}. The console only grows volumes.`),
    confirm: "Resize",
    async submit(size) {
      const resized = await request("PATCH", url`/v1/volumes/${name}`, { size_bytes: sizeBytes(size) });
      return `Resized ${name} to ${bytes(resized.size_bytes)}`;
    },
  });
}

function snapshot({ group }) {
  openDialog({
    title: `Snapshot group ${group}`,
    body: () =>
      textField("Snapshot name", "name", {
        help: "The snapshot is crash-consistent across all volumes of the group.",
      }),
    confirm: "Create snapshot",
    submit: async ({ name }) =>
      `Created ${(await request("POST", "/v1/snapshots", { name: `${group}@${name}` })).name}`,
  });
}

function clone(volume, snapshot) {
  const from = `${snapshot.name}/${volume.name.split("/").at(-1)}`;
  openDialog({
    title: `Clone ${from}`,
    body: () =>
      textField("Name of the clone", "name", { help: `${volume.group}/NAME, or any other name for a clone in a new group.` }),
    confirm: "Clone",
    submit: async ({ name }) => `Created ${(await request("POST", "/v1/clones", { from, name })).name}`,
  });
}

function attach({ name }) {
  openDialog({
    title: `Attach ${name}`,
    async body() {
      const { targets } = await request("GET", "/v1/targets");
      if (targets.length === 0) throw new Error("There is no target yet. Create one on the Targets page.");
      const option = (it) => [
        it.name,
        `${it.name} (${it.any_host ? "any host" : count(it.hosts.length, "host")})`,
      ];
      return choiceField(
        "Target",
        "target",
        targets.map(option),
        "Its hosts get access to the volume at once.",
      );
    },
    confirm: "Attach",
    async submit({ target }) {
      await request("POST", url`/v1/targets/${target}/volumes`, { volume: name });
      return `Attached ${name} to ${target}`;
    },
  });
}

function volumeActions(volume) {
  const button = (label, open) => action(label, () => open(volume), { subject: volume.name });
  return actions(
    button("Resize", resize),
    isLogStructured(volume) && button("Snapshot", snapshot),
    button("Attach", attach),
  );
}

function attachments({ attached }) {
  const links = attached.map(({ target }) => link(url`#targets?name=${target}`, target));
  return links.length > 0 ? h("div.wrap", {}, links) : "-";
}

function redundancy(volume, group) {
  if (!isLogStructured(volume)) return "none";
  if (!group) return "unknown";
  return group.erasure_code ? `erasure code ${group.erasure_code}` : count(group.replicas, "replica");
}

const health = (volume, group) => explained(volume.fault ? "unavailable" : group?.health, volume.fault);

export function volumesPage() {
  const listed = use("/v1/groups");
  const groups = new Map(listed.isStale ? [] : listed.data.groups.map((group) => [group.name, group]));
  const columns = {
    Name: (volume) => link(url`#volumes?name=${volume.name}`, volume.name),
    Health: (volume) => health(volume, groups.get(volume.group)),
    Size: (volume) => bytes(volume.size_bytes),
    Written: (volume) => bytes(volume.space.logical_bytes),
    Redundancy: (volume) => redundancy(volume, groups.get(volume.group)),
    Node: (volume) => volume.node,
    Snapshots: (volume) => volume.snapshots,
    Targets: attachments,
    Actions: volumeActions,
  };
  return card(
    "All volumes",
    loaded(use("/v1/volumes"), ({ volumes }) => table(filter.apply(volumes), columns, "No volumes found.")),
    filter.input("Filter volumes"),
    action("Create volume", create, { primary: true }),
  );
}

function snapshotCard(volume) {
  const holdsVolume = (it) => it.volumes.some(({ volume_id }) => volume_id === volume.id);
  const columns = {
    Name: (it) => it.name,
    Created: (it) => time(it.created_ms),
    "Exclusive space": (it) => bytes(it.exclusive_bytes),
    Clones: (it) => it.clones.join(", ") || "-",
    Actions: (it) => actions(action("Clone", () => clone(volume, it), { subject: it.name })),
  };
  const list = ({ snapshots }) => {
    const rows = snapshotFilter.apply(snapshots).filter(holdsVolume).reverse();
    return table(rows, columns, "No snapshots found. A clone starts from one.");
  };
  // The exclusive space is expensive to compute.
  const snapshots = use(url`/v1/snapshots?group=${volume.group}`, 20_000);
  return card("Snapshots", loaded(snapshots, list), snapshotFilter.input("Filter snapshots"));
}

function placement({ replicas, reasons }) {
  const columns = {
    Node: (it) => it.node,
    State: (it) => badge(it.state),
    Replica: (it) => `${it.index} (${it.role})`,
    "Failure domain": (it) => it.domain ?? it.node,
    "Last reported": (it) => (it.stale ? "stale" : it.complete ? "complete" : "incomplete"),
  };
  return [
    replicas.length > 0 && table(replicas, columns),
    h(
      "div",
      {},
      reasons.map((reason) => note(reason)),
    ),
  ];
}

export function volumePage(name) {
  return loaded(use(url`/v1/volumes/${name}`), (volume) => {
    const resource = use(url`/v1/groups/${volume.group}`);
    const group = resource.isStale ? null : resource.data;
    const details = facts({
      Health: health(volume, group),
      Size: bytes(volume.size_bytes),
      Written: bytes(volume.space.logical_bytes),
      Group: volume.group,
      Node: volume.node,
      Redundancy: redundancy(volume, group),
      Compression: group?.compression ?? "unknown",
      Encrypted: volume.encrypted ? "yes" : "no",
      "Block size": bytes(volume.block_size_bytes),
      Access: volume.read_only ? "read-only" : "read and write",
      Targets: attachments(volume),
      "Cloned from": volume.origin ?? "-",
      Created: time(volume.created_ms),
    });
    return [
      card("Volume", details, volumeActions(volume)),
      isLogStructured(volume) && snapshotCard(volume),
      card("Placement", loaded(use(url`/v1/volumes/${name}/explanation`, 10_000), placement)),
    ];
  });
}
