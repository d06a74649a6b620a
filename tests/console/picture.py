#!/usr/bin/env python3
"""Takes docs/console.png: the overview of a cluster of 5 nodes that drains one node while hosts use 12 volumes.

ASHLAR names the binary. The picture shows latencies, so use an optimised build on an idle machine. The devices take
about 15 GiB in the directory for temporary files.
"""

import argparse
import base64
import contextlib
import math
import random
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from browser import chromium, named, process
from harness import User, running_cluster

# For each volume: the node of its group, the size of its I/O in KiB, the share of reads, and the largest burst.
VOLUMES = {
    "postgres/data": ("a", 8, 0.9, 36),
    "postgres/wal": ("a", 8, 0.0, 4),
    "mysql/data": ("b", 16, 0.9, 24),
    "mysql/binlog": ("b", 4, 0.0, 3),
    "mail/boot": ("c", 4, 0.9, 3),
    "mail/spool": ("c", 4, 0.7, 12),
    "web/boot": ("d", 4, 0.9, 3),
    "web/uploads": ("d", 64, 1.0, 12),
    "ci/boot": ("c", 4, 0.9, 3),
    "ci/cache": ("c", 32, 0.7, 8),
    "metrics/boot": ("d", 4, 0.9, 3),
    "metrics/series": ("d", 16, 0.6, 6),
}
PAUSE_MS = 20
# Each host also appends to its data, after every fifth pause on average.
APPEND_KIB, APPEND_SHARE = 128, 0.2
# Slow enough that the drain, which takes the last quarter of the time, is still running at the end.
SETTINGS = '[repair]\nbandwidth = "2MiB"\n'


def create_volumes(cluster):
    """Creates the volumes as the LUNs of one target."""
    cluster.cli("target create t1 --any-host")
    for lun, (volume, (node, *_)) in enumerate(VOLUMES.items(), 1):
        cluster.cli(f"volume create {volume} --size 2GiB --node {node}")
        cluster.cli(f"target attach t1 {volume} --nsid {lun}")


def workload(volume, seconds):
    """Yields commands for qemu-io that last at least `seconds`: bursts of random I/O, whose length rises and falls."""
    _, size, read_share, burst_max = VOLUMES[volume]
    chance = random.Random(volume)
    period = chance.uniform(15_000, 60_000)
    # Random I/O stays within the written part, because reads of other blocks would not reach a device.
    written = 0
    for elapsed in range(0, seconds * 1000, PAUSE_MS):
        if not written or chance.random() < APPEND_SHARE:
            yield f"write -q {written}k {APPEND_KIB}k\n"
            written += APPEND_KIB
        level = 0.6 + 0.4 * math.sin(math.tau * elapsed / period)
        for _ in range(round(level * burst_max)):
            verb = "read" if chance.random() < read_share else "write"
            yield f"{verb} -q {chance.randrange(0, written, size)}k {size}k\n"
        yield f"sleep {PAUSE_MS}\n"


@contextlib.contextmanager
def running_host(cluster, lun, volume, seconds):
    with tempfile.TemporaryFile("w+") as commands:
        commands.writelines(workload(volume, seconds))
        commands.seek(0)
        with process(cluster.qemu_io(VOLUMES[volume][0], lun), stdin=commands, stdout=subprocess.DEVNULL) as host:
            yield host


def open_overview(page, cluster):
    page.open(cluster.console_url())
    User(page).sign_in(cluster.cli("token create picture --role admin"), "admin")
    page.fill(named("Theme"), "light")
    page.fill(named("Period"), "recent")


def save_overview(page, file):
    """Saves the overview, down to the end of its charts."""
    page.see(named("Rebuild"), "Copying")
    page.see(".plot canvas")
    box = page.run("document.activeElement.blur(); return document.querySelector('.charts').getBoundingClientRect()")
    clip = {"x": 0, "y": 0, "width": page.run("return innerWidth"), "height": box["bottom"] + 14, "scale": 1}
    file.write_bytes(base64.b64decode(page.devtools("Page.captureScreenshot", clip=clip)["data"]))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("file", type=Path, help="the PNG file to write")
    parser.add_argument("--seconds", type=int, default=300, help="duration of the load (%(default)s)")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        page = stack.enter_context(chromium(directory))
        cluster = stack.enter_context(running_cluster(directory / "cluster", 5, "--size", "8GiB", settings=SETTINGS))
        create_volumes(cluster)
        open_overview(page, cluster)
        hosts = [
            stack.enter_context(running_host(cluster, lun, volume, arguments.seconds + 60))
            for lun, volume in enumerate(VOLUMES, 1)
        ]
        # The charts fill in real time.
        time.sleep(arguments.seconds * 0.75)
        for group in cluster.names("groups"):
            cluster.cli(f"snapshot create {group}@nightly")
        cluster.cli("node drain e --yes")
        time.sleep(arguments.seconds * 0.25)
        save_overview(page, arguments.file)
        assert all(host.poll() is None for host in hosts), "a host has stopped"


if __name__ == "__main__":
    main()
