"""Programs that save on SIGTERM: `python saving_programs.py NAME [ARGUMENT]`.

Each creates the file `ready` when it can take the signal, and then appends to `saved`.
"""

import multiprocessing
import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

received = []
client = socket.socket(socket.AF_UNIX)


def handle_sigterm():
    signal.signal(signal.SIGTERM, lambda signum, _: received.append(signum))


def use_default_action():
    signal.signal(signal.SIGTERM, signal.SIG_DFL)


def wait_for_sigterm():
    Path("ready").touch()
    while not received:
        time.sleep(0.02)
    time.sleep(0.3)  # The rest of the step, in which a signalled worker would die.


def save(text):
    with Path("saved").open("a") as file:
        print(text, file=file)


def single():
    handle_sigterm()
    wait_for_sigterm()
    save(f"after {len(received)} signal")


def pool(method):
    handle_sigterm()
    with multiprocessing.get_context(method).Pool(2, use_default_action) as workers:
        processes = multiprocessing.active_children()
        workers.map(time.sleep, [0.2, 0.2], chunksize=1)
        wait_for_sigterm()
        save([process.is_alive() for process in processes])
        if all(process.is_alive() for process in processes):
            save(workers.map(abs, [-1, -2]))


def joblib_pool():
    from joblib.externals.loky import get_reusable_executor

    handle_sigterm()
    with get_reusable_executor(1) as workers:
        before = workers.submit(os.getpid).result()
        wait_for_sigterm()
        save(workers.submit(os.getpid).result() == before)


def work_until_stopped():
    Path("ready").touch()
    while not received:
        time.sleep(0.02)


def inherited_handler():
    """The worker inherits the handler, and stops when it gets the signal."""
    handle_sigterm()
    worker = multiprocessing.get_context("fork").Process(target=work_until_stopped)
    worker.start()
    worker.join()
    save("after the task")


def abandoned_worker():
    multiprocessing.get_context("fork").Process(target=time.sleep, args=[600]).start()
    single()
    os._exit(0)


def waits_for_worker():
    worker = multiprocessing.get_context("fork").Process(target=time.sleep, args=[600])
    worker.start()
    handle_sigterm()
    wait_for_sigterm()
    worker.join()
    save("after 1 signal")


def rank(method):
    process = multiprocessing.get_context(method).Process(target=single)
    process.start()
    process.join()


def rank_of_a_handler(method):
    handle_sigterm()
    rank(method)


def driver():
    handle_sigterm()
    subprocess.run([sys.executable, __file__, "single"], check=True)


def run_trial():
    subprocess.run(["sh", "-c", "touch trial; exec sleep 600"], check=False)
    save("trial done")


def sweep():
    """A worker that survived its subprocess would record the interrupted trial as done."""
    worker = multiprocessing.get_context("fork").Process(target=run_trial)
    worker.start()
    while not Path("trial").exists():
        time.sleep(0.02)
    single()
    worker.join()


def data_loader():
    """Stand in for PyTorch, whose worker has this name and a fatal handler. It runs a decoder."""
    handle_sigterm()
    if os.fork() == 0:
        Path("/proc/self/comm").write_text("pt_data_worker")
        signal.signal(signal.SIGTERM, lambda *_: os._exit(1))
        subprocess.run(["sh", "-c", "touch decoding; exec sleep 600"], check=False)
        os._exit(1)
    while not Path("decoding").exists():
        time.sleep(0.02)
    wait_for_sigterm()
    time.sleep(1)
    save(os.waitpid(-1, os.WNOHANG))


def web_app(_environment, start_response):
    """Answer a request that is in progress while gunicorn stops."""
    Path("ready").touch()
    time.sleep(2)
    start_response("200 OK", [])
    save("answered")
    return [b""]


def post_worker_init(_worker):
    """Send that request. This file is gunicorn's configuration too."""
    client.connect("socket")
    client.sendall(b"GET / HTTP/1.0\r\n\r\n")


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
