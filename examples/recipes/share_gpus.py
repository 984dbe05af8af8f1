"""Share a GPU machine between two teams. Students may use one A100 at a time, and any T4.

This needs no GPU: it declares the cards. On a real machine, `raftalloc up --register` finds them.
"""

import os
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor

from raftalloc import SyncResourceManager

JOB = "import os, time; time.sleep(0.3); print(os.environ['CUDA_VISIBLE_DEVICES'])"


def train(manager: SyncResourceManager, agent_id: str) -> str:
    with manager.acquire(gpu=1, agent_id=agent_id, wait=True) as allocation:
        environment = os.environ | {"CUDA_VISIBLE_DEVICES": allocation.cuda_visible_devices}
        command = [sys.executable, "-c", JOB, agent_id]
        card = subprocess.check_output(command, env=environment, text=True)
        return f"{agent_id} ran on card {card.strip()}, {allocation.gpus[0].model}"


with tempfile.TemporaryDirectory() as directory, SyncResourceManager(data_dir=directory) as manager:
    manager.register_node("lab", {"cpu": 32}, devices=["A100", "A100", "A100", "T4"])
    manager.set_quota("students", {"gpu:a100": 1})
    agents = [f"{team}_{number}" for team in ("students", "staff") for number in range(4)]
    with ThreadPoolExecutor(len(agents)) as pool:
        for line in pool.map(lambda agent_id: train(manager, agent_id), agents):
            print(line)
