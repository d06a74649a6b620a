#!/usr/bin/env python3
"""Tests the Helm chart without Kubernetes: renders it, and runs the rendered commands against a real node.

ASHLAR names the binary.
"""

import base64
import json
import os
import shutil
import socket
import subprocess
import tempfile
import time
import tomllib
import unittest
from pathlib import Path

import yaml

ROOT = Path(__file__).resolve().parents[2]
CHART = ROOT / "deploy/helm/ashlar"
ASHLAR = os.environ["ASHLAR"]
TIMEOUT_SECONDS = 120

EXTERNAL = {"api": ["10.0.0.11:7070", "10.0.0.12:7070"]}
PLAIN = {
    **EXTERNAL,
    "driver": {"transport": "iscsi", "hostKeys": "none", "snapshots": False, "topology": {"example.com/san": "a"}},
    "node": {"kubeletDir": "/data/kubelet"},
    "storageClass": {"parameters": {"replicas": 2, "iops-max": 2000000, "encrypt": True}},
}
STORAGE = {
    "storage": {
        "enabled": True,
        "firstMachine": "one",
        "newCluster": True,
        "devices": ["/dev/disk/by-id/nvme-*"],
        "masterKeySecret": "master",
        "caSecret": "ca",
        "config": '[log]\nlevel = "warn"\n',
    },
    "monitoring": {"podMonitor": True, "rules": True, "labels": {"release": "prometheus"}},
}


def helm(words, values):
    command = ["helm", *words.split(), CHART, "--values", "-"]
    return subprocess.run(command, input=json.dumps(values), capture_output=True, text=True, check=False)


def render(values):
    """Returns the objects by kind and name."""
    done = helm("template --namespace storage --api-versions snapshot.storage.k8s.io/v1 ashlar", values)
    assert done.returncode == 0, done.stderr
    return {(it["kind"], it["metadata"]["name"]): it for it in yaml.safe_load_all(done.stdout) if it}


def pods(objects):
    """Returns the specifications of the pods, by the names of their owners."""
    return {name: it["spec"]["template"]["spec"] for (_, name), it in objects.items() if "template" in it.get("spec", {})}


def containers(pod):
    return pod.get("initContainers", []) + pod["containers"]


def with_storage(**changes):
    return {**STORAGE, "storage": {**STORAGE["storage"], **changes}}


def wait(what, condition):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.2)


class Rendering(unittest.TestCase):
    def test_lint(self):
        for values in EXTERNAL, PLAIN, STORAGE:
            done = helm("lint --strict", values)
            self.assertEqual(done.returncode, 0, done.stdout + done.stderr)

    def test_bad_values_are_refused(self):
        for values, text in [
            ({}, "set either"),
            ({**EXTERNAL, **STORAGE}, "set either"),
            (with_storage(devices=[]), "storage.devices"),
            (with_storage(network="eth1"), "network"),
            ({**EXTERNAL, "drivr": {}}, "drivr"),
            ({**EXTERNAL, "images": {"ashlar": "ashlar:latest"}}, "images"),
            ({**EXTERNAL, "images": {"attacher": "registry:5000/attacher"}}, "images"),
            ({**EXTERNAL, "driver": {"transport": "iscsi"}}, "hostKeys"),
            ({**EXTERNAL, "secrets": {"viewer": "ashlar-operator"}}, "must differ"),
            ({**STORAGE, "secrets": {"monitor": "ashlar-viewer"}}, "must differ"),
        ]:
            done = helm("template ashlar", values)
            self.assertNotEqual(done.returncode, 0, values)
            self.assertIn(text, done.stderr)

    def test_images_are_pinned_and_ashlar_has_the_version_of_the_source(self):
        version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
        for pod in pods(render(STORAGE)).values():
            for container in containers(pod):
                self.assertRegex(container["image"], rf"^ashlar:{version}$|^registry\.k8s\.io/.*:v\d+\.\d+\.\d+$")

    def test_workers_get_only_the_viewer_token(self):
        for values in EXTERNAL, STORAGE:
            objects = render(values)
            for name, pod in pods(objects).items():
                if name != "ashlar-csi-controller" and not name.startswith("ashlar-tokens"):
                    self.assertNotRegex(json.dumps(pod), "ashlar-operator|ashlar-key-seed", name)
                    self.assertIs(pod["automountServiceAccountToken"], False, name)
            self.assertIn("ashlar-viewer", json.dumps(pods(objects)["ashlar-csi-node"]))
            for rule in (rule for it in objects.values() for rule in it.get("rules", [])):
                self.assertTrue("secrets" not in rule["resources"] or rule["resourceNames"], rule)

    def test_each_token_reaches_only_the_objects_that_need_it(self):
        objects = {key: it for key, it in render(STORAGE).items() if not key[1].startswith("ashlar-tokens")}
        for secret, expected in [
            ("ashlar-operator", {"ashlar-csi-controller"}),
            ("ashlar-viewer", {"ashlar-csi-node"}),
            ("ashlar-monitor", {"ashlar-guard", "ashlar-health-check", "ashlar"}),
            ("ashlar-join", {"ashlar-node"}),
        ]:
            self.assertEqual({name for (_, name), it in objects.items() if f'"{secret}"' in json.dumps(it)}, expected)

    def test_mounts_have_volumes_and_selectors_have_pods(self):
        for values in EXTERNAL, PLAIN, STORAGE:
            objects = render(values)
            for name, pod in pods(objects).items():
                mounted = {mount["name"] for it in containers(pod) for mount in it["volumeMounts"]}
                self.assertEqual(mounted, {volume["name"] for volume in pod["volumes"]}, name)
            for (kind, name), it in objects.items():
                if kind == "PodDisruptionBudget":
                    # A drain would ignore the pods of a DaemonSet.
                    labels = objects["Deployment", name]["spec"]["template"]["metadata"]["labels"]
                    self.assertEqual(it["spec"]["selector"]["matchLabels"], labels)
        self.assertEqual(objects["Deployment", "ashlar-guard"]["spec"]["replicas"], 3)

    def test_options_reach_their_objects(self):
        objects = render(PLAIN)
        parameters = {"replicas": "2", "iops-max": "2000000", "encrypt": "true"}
        self.assertEqual(objects["StorageClass", "ashlar"]["parameters"], parameters)
        self.assertNotRegex(json.dumps(list(objects.values())), "/var/lib/kubelet|snapshot|seed")
        self.assertIn(("VolumeSnapshotClass", "ashlar"), render(EXTERNAL))

    def test_the_alerts_are_those_of_the_repository(self):
        alerts = yaml.safe_load((ROOT / "deploy/monitoring/alerts.yml").read_text())
        self.assertEqual(render(STORAGE)["PrometheusRule", "ashlar"]["spec"], alerts)

    def test_settings_of_the_cluster_restart_no_storage_node(self):
        before, after = render(STORAGE), render(with_storage(newCluster=False, machines=4, firstMachine="two"))
        self.assertEqual(before["DaemonSet", "ashlar-node"], after["DaemonSet", "ashlar-node"])
        bootstrap = [it["ConfigMap", "ashlar-bootstrap"]["data"]["ASHLAR_BOOTSTRAP_NODE"] for it in (before, after)]
        self.assertEqual(bootstrap, ["one", ""])


class Commands(unittest.TestCase):
    """Runs the containers' commands with their paths below a temporary root, on a node of a cluster of 3."""

    @classmethod
    def setUpClass(cls):
        cls.root = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        cls.cluster("create", "--size", "1GiB")
        cls.addClassCleanup(cls.cluster, "kill")
        cls.cluster("start")
        cls.cluster("wait")
        for directory in "bin", "csi", "var/lib", "run/ashlar", "run/secrets/previous", "run/secrets/ashlar-keys":
            (cls.root / directory).mkdir(parents=True)
        (cls.root / "var/lib/ashlar").symlink_to(cls.root / "cluster/a/data")
        (cls.root / "bin/ashlar").symlink_to(Path(ASHLAR).resolve())
        (cls.root / "bin/wget").symlink_to(shutil.which("busybox"))
        cls.env = {
            "PATH": f"{cls.root}/bin:{ROOT}/deploy/image:{os.environ['PATH']}",
            "ASHLAR_ROOT": str(cls.root),
            "ASHLAR_API": cls.cluster("address", "api", "a"),
            "ASHLAR_TOKEN_FILE": f"{cls.root}/var/lib/ashlar/admin.token",
        }

    @classmethod
    def cluster(cls, *words):
        command = [ROOT / "scripts/local-cluster", cls.root / "cluster", *words]
        return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()

    def succeeds(self, command, **env):
        return subprocess.run(command, env={**self.env, **env}, timeout=TIMEOUT_SECONDS, check=False).returncode == 0

    def test_the_driver_accepts_its_arguments(self):
        for values in EXTERNAL, PLAIN:
            objects = render(values)
            if secret := objects.get(("Secret", "ashlar-key-seed")):
                (self.root / "run/secrets/ashlar-keys/seed").write_bytes(base64.b64decode(secret["data"]["seed"]))
            for name in "ashlar-csi-controller", "ashlar-csi-node":
                words = pods(objects)[name]["containers"][0]["command"]
                words = [word.replace("=/", f"={self.root}/").replace("$(NODE_NAME)", "one") for word in words]
                with subprocess.Popen(words, env=self.env) as driver, socket.socket(socket.AF_UNIX) as client:
                    address = str(self.root / "csi/csi.sock")
                    wait("it listens", lambda: driver.poll() is not None or client.connect_ex(address) == 0)
                    driver.terminate()
                self.assertEqual(driver.returncode, 0, words)

    def test_the_node_accepts_its_configuration(self):
        env = pods(render(STORAGE))["ashlar-node"]["containers"][0]["env"]
        text = next(it["value"] for it in env if it["name"] == "ASHLAR_EXTRA_CONFIG")
        self.assertIn("master_key_file", tomllib.loads(text)["security"])
        (self.root / "extra.toml").write_text(text)
        self.assertTrue(self.succeeds(["ashlar", "config", "check", self.root / "extra.toml"]))

    def configuration_on(self, network, addresses):
        """Starts the storage pod's script on a machine with these addresses, and prints the node's configuration."""
        [container] = pods(render(with_storage(network=network)))["ashlar-node"]["containers"]
        env = {it["name"]: it.get("value", "192.0.2.1") for it in container["env"]}
        script = f"""set -e
            for address in {addresses}; do ip address add $address dev lo; done
            mount -t tmpfs none /run && mount -t tmpfs none /var/lib
            mkdir /run/bin /var/lib/ashlar && mount -t tmpfs none /var/lib/ashlar
            ln -s {shutil.which("busybox")} /run/bin/ip
            echo 'cat "$3"' >/run/bin/ashlar && chmod +x /run/bin/ashlar
            PATH=/run/bin:$PATH ASHLAR_BOOTSTRAP_NODE=$ASHLAR_NODE_NAME {" ".join(container["command"])}"""
        command = ["unshare", "--mount", "--net", "sh", "-c", script]
        return subprocess.run(command, env={**self.env, **env}, capture_output=True, text=True, check=False)

    def test_the_node_listens_on_the_storage_network_or_does_not_start(self):
        addresses = "192.0.2.1/24 10.1.2.3/24 10.1.2.99/24 fd00:1::3/64"
        for network, expected in ("", "192.0.2.1"), ("10.1.0.0/16", "10.1.2.3"), ("fd00:1::/48", "[fd00:1::3]"):
            done = self.configuration_on(network, addresses)
            config = tomllib.loads(done.stdout)
            self.assertEqual(config["cluster"]["listen"], f"{expected}:7071", done.stderr)
            self.assertEqual(config["nvmeof"]["listen"], [f"{expected}:4420"])
        done = self.configuration_on("10.2.0.0/16", addresses)
        self.assertEqual((done.returncode, done.stdout), (2, ""))
        self.assertIn("no address in the storage network", done.stderr)

    def test_restored_volumes_replace_those_of_the_saved_claims(self):
        def ashlar(words):
            return self.cluster("ashlar", *words.split(), "--output", "json", "--yes")

        def rebind(*claims):
            items = []
            for claim, name in claims:
                metadata = {"name": claim, "namespace": "shop", "uid": "old"}
                bound = {"pv.kubernetes.io/bind-completed": "yes"}
                csi = {"driver": "csi.ashlar.io", "volumeHandle": "old", "volumeAttributes": {"fs": "xfs"}}
                volume = {"metadata": {"name": name, "uid": "old"}, "spec": {"claimRef": metadata, "csi": csi}}
                items.append({"kind": "PersistentVolume", **volume, "status": {}})
                claim = {"metadata": {**metadata, "annotations": bound}, "spec": {"volumeName": name}}
                items.append({"kind": "PersistentVolumeClaim", **claim, "status": {}})
            (self.root / "volumes.json").write_text(ashlar("volume list -l kubernetes.io/namespace=shop"))
            command = ["jq", "--slurpfile", "ashlar", self.root / "volumes.json", "-f", ROOT / "deploy/helm/examples/rebind.jq"]
            return subprocess.run(command, input=json.dumps({"items": items}), capture_output=True, text=True, check=False)

        names = {"pvc-1": "csi-pvc-1", "pvc-2": "csi-shop_pg/csi-pvc-2", "pvc-11": "csi-shop_pg/csi-pvc-11"}
        for name in names.values():
            ashlar(f"volume create {name} --size 8MiB --label kubernetes.io/namespace=shop --label ashlar.io/owner=csi")
        ashlar(f"backup repository add offsite file://{self.root}/backups --create")
        ashlar("backup create -l kubernetes.io/namespace=shop")
        ashlar("group delete csi-shop_pg")
        # The driver does this to a deleted claim that has a snapshot.
        ashlar("group label csi-pvc-1 kubernetes.io/namespace-")
        ashlar("group rename csi-pvc-1 csi_deleted-1")
        ashlar("backup restore -l kubernetes.io/namespace=shop --label kubernetes.io/namespace=shop")

        done = rebind(*((f"claim-{it}", it) for it in names))
        self.assertNotRegex(done.stdout, "old|bind-completed|status")
        volumes = [it for it in json.loads(done.stdout)["items"] if it["kind"] == "PersistentVolume"]
        self.assertEqual(len(volumes), len(names))
        for volume in volumes:
            view = json.loads(ashlar(f"volume show {names[volume['metadata']['name']]}"))
            # The driver also takes a group without an owner, because its name has the driver's prefix.
            self.assertEqual(view["labels"].get("ashlar.io/owner", "csi"), "csi")
            self.assertEqual(volume["spec"]["csi"]["volumeHandle"], view["id"])
        # Kubernetes must not start an application with some of its claims, or give it a new, empty one.
        done = rebind(("one", "pvc-1"), ("lost", "pvc-3"))
        self.assertEqual(done.stdout, "")
        self.assertIn("0 volumes for the claim lost", done.stderr)

    def issue_secrets(self):
        job = next(pod for name, pod in pods(render(STORAGE)).items() if name.startswith("ashlar-tokens"))
        secrets = {}
        for container in containers(job):
            if container["command"][0] != "kubectl":
                self.assertTrue(self.succeeds(container["command"]))
                continue
            for it in yaml.safe_load_all((self.root / "run/ashlar/secrets.yaml").read_text()):
                secrets[it["metadata"]["name"]] = {key: base64.b64decode(value) for key, value in it["data"].items()}
        for source in job["volumes"][-1]["projected"]["sources"]:
            name, [item] = source["secret"]["name"], source["secret"]["items"]
            (self.root / "run/secrets/previous" / item["path"]).write_bytes(secrets[name][item["key"]])
        return secrets

    def test_the_job_issues_tokens_once_and_replaces_the_join_token(self):
        first, second = self.issue_secrets(), self.issue_secrets()
        listed = self.cluster("ashlar", "cluster", "join-token", "list", "--output", "json")
        self.assertEqual([it["ashlar-join"]["id"].decode() in listed for it in (first, second)], [False, True])
        for role in "operator", "viewer", "monitor":
            self.assertEqual(first[f"ashlar-{role}"], second[f"ashlar-{role}"])
            self.assertEqual(len(first[f"ashlar-{role}"]["api"].split(b",")), 4)
            token = {"ASHLAR_TOKEN_FILE": str(self.root / "run/secrets/previous" / role)}
            self.assertTrue(self.succeeds(["ashlar", "status"], **token))
            self.assertEqual(self.succeeds(["ashlar", "volume", "list"], **token), role != "monitor")
            self.assertEqual(self.succeeds(["ashlar", "target", "create", f"kube.{role}"], **token), role == "operator")
            self.assertFalse(self.succeeds(["ashlar", "target", "create", role], **token))

    def test_only_an_upgrade_and_a_drain_wait_for_health(self):
        rendered = pods(render(STORAGE))
        node, guard = (rendered[it]["containers"][0]["readinessProbe"]["exec"]["command"] for it in ("ashlar-node", "ashlar-guard"))
        self.issue_secrets()
        self.assertTrue(self.succeeds(guard, ASHLAR_TOKEN_FILE=str(self.root / "run/secrets/previous/monitor")))
        self.cluster("kill", "c")
        wait("the guard fails", lambda: not self.succeeds(guard))
        # A first start, a restart, and an upgrade.
        self.assertEqual([self.succeeds(node, ASHLAR_REVISION=it) for it in "112"], [True, True, False])
        self.cluster("start", "c")
        wait("the upgraded node is ready", lambda: self.succeeds(node, ASHLAR_REVISION="2"))
        self.assertTrue(self.succeeds(guard))


if __name__ == "__main__":
    unittest.main()
