"""A PyTorch job for `raftalloc run`. On SIGTERM it finishes its step and saves, and later resumes."""

import os
import signal
import threading

import torch
from torch.utils.data import DataLoader, TensorDataset

STEPS, BATCH = 20_000, 32

if __name__ == "__main__":
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    torch.manual_seed(0)
    inputs = torch.randn(STEPS * BATCH, 8)
    targets = inputs.prod(1, keepdim=True)
    model = torch.nn.Linear(8, 1)
    optimizer = torch.optim.Adam(model.parameters())
    step = 0
    if os.path.exists("checkpoint.pt"):
        step, weights, moments = torch.load("checkpoint.pt")
        model.load_state_dict(weights)
        optimizer.load_state_dict(moments)
    print("starting at step", step, flush=True)
    rest = TensorDataset(inputs[step * BATCH :], targets[step * BATCH :])
    for batch, target in DataLoader(rest, batch_size=BATCH, num_workers=2):
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(batch), target).backward()
        optimizer.step()
        step += 1
        if stopping.is_set():
            break
    torch.save((step, model.state_dict(), optimizer.state_dict()), "checkpoint.tmp")
    os.replace("checkpoint.tmp", "checkpoint.pt")  # A kill cannot leave half a file.
