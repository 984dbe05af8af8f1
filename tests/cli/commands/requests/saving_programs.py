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
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

received = []
client = socket.socket(socket.AF_UNIX)


def handle_sigterm():
    signal.signal(signal.SIGTERM, lambda signum, _: received.append(signum))


def ignore_sigterm():
    signal.signal(signal.SIGTERM, signal.SIG_IGN)


def wait_for_file(name):
    while not Path(name).exists():
        time.sleep(0.02)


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
    """Follow the run guide's advice for a program that needs its pool for the last step."""
    handle_sigterm()
    with multiprocessing.get_context(method).Pool(1, ignore_sigterm) as workers:
        before = workers.apply(os.getpid)
        wait_for_sigterm()
        save(workers.apply(os.getpid) == before)
        workers.close()
        workers.join()


def return_progress():
    handle_sigterm()
    wait_for_sigterm()
    return "progress"


def executor(method):
    handle_sigterm()
    with ProcessPoolExecutor(1, multiprocessing.get_context(method)) as workers:
        save(workers.submit(return_progress).result())


def poll_for_sigterm():
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    Path("ready").touch()
    while not signal.sigtimedwait([signal.SIGTERM], 0.02):
        pass
    save("the worker's checkpoint")


def polling_worker():
    worker = multiprocessing.get_context("spawn").Process(target=poll_for_sigterm)
    handle_sigterm()
    worker.start()
    worker.join()


def keyboard_interrupt(last_file="ready"):
    """Turn SIGTERM into KeyboardInterrupt, and exit once `last_file` exists."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        Path("ready").touch()
        time.sleep(600)
    finally:
        save("interrupted")
        wait_for_file(last_file)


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


def waits_for_worker():
    worker = multiprocessing.get_context("fork").Process(target=time.sleep, args=[600])
    worker.start()
    handle_sigterm()
    wait_for_sigterm()
    worker.join()
    save("after 1 signal")


def rank(method, program="single", *arguments):
    process = multiprocessing.get_context(method).Process(target=globals()[program], args=arguments)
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
    wait_for_file("trial")
    single()
    worker.join()


def load_data():
    """Stand in for PyTorch's worker, which has this name and a fatal handler. It runs a decoder."""
    Path("/proc/self/comm").write_text("pt_data_worker")
    signal.signal(signal.SIGTERM, lambda *_: os._exit(1))
    subprocess.run(["sh", "-c", "touch decoding; sleep 600"], check=False)


def data_loader(method):
    """Exit without stopping the worker."""
    handle_sigterm()
    worker = multiprocessing.get_context(method).Process(target=load_data)
    worker.start()
    wait_for_file("decoding")
    wait_for_sigterm()
    save(worker.is_alive())
    os._exit(0)


class SlowImport:
    """Keep the worker that unpickles this in its start until the program has had SIGTERM."""

    def __reduce__(self):
        return subprocess.check_call, (
            ["sh", "-c", "touch importing; until [ -e go ]; do sleep .02; done"],
        )


def start_slowly(method, target):
    handle_sigterm()
    worker = multiprocessing.get_context(method).Process(target=target)
    worker.slow_import = SlowImport()
    worker.start()
    wait_for_file("importing")
    wait_for_sigterm()
    Path("go").touch()
    return worker


def starting_data_loader(method):
    worker = start_slowly(method, load_data)
    worker.join(1)
    save(worker.is_alive())
    os._exit(0)


def starting_worker(method):
    worker = start_slowly(method, signal.pause)
    worker.join()
    save(worker.exitcode)


def handled_sigint():
    signal.signal(signal.SIGINT, lambda *_: Path("handled").touch())
    single()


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
