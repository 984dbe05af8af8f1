"""Give the process pool of each trial the card that was granted for it."""

import os
from concurrent.futures import ProcessPoolExecutor

from raftalloc import SyncResourceManager


def select_cards(devices):
    os.environ["CUDA_VISIBLE_DEVICES"] = devices


def train(trial):
    return f"trial {trial} uses card {os.environ['CUDA_VISIBLE_DEVICES']}"


def run_trial(manager, trial):
    with manager.acquire(gpu=1) as held:
        devices = held.cuda_visible_devices
        with ProcessPoolExecutor(1, initializer=select_cards, initargs=(devices,)) as pool:
            print(pool.submit(train, trial).result())


if __name__ == "__main__":
    with SyncResourceManager(data_dir="data") as manager:
        manager.register_node("box", {"cpu": 8}, devices=["a100", "a100"])
        run_trial(manager, 0)
        with manager.acquire(gpu=1, agent_id="rival"):  # It takes the first trial's card.
            run_trial(manager, 1)
