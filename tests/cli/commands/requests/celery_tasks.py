"""A Celery application that sends itself one task, with the files of `saving_programs`."""

import subprocess

from celery import Celery, signals

app = Celery(broker="memory://")


@app.task
def work():
    subprocess.run(["sh", "-c", "touch ready; sleep 2; echo finished >saved"], check=True)


@signals.worker_ready.connect
def send_task(**_):
    work.delay()
