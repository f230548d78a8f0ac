"""An ordinary Celery application. Only its broker's URL tells that it runs on Skein."""

import os
from typing import Any

from celery import Celery

app = Celery("shop", broker=os.environ.get("BROKER_URL"), backend="rpc://")
app.conf.broker_transport_options = {"confirm_publish": True}
app.conf.task_acks_late = True


@app.task(bind=True, name="work")
def work(self: Any, number: int, failures: int) -> int:
    with open(os.environ["RUNS_FILE"], "a") as runs:
        print(number, self.request.retries, file=runs)
    if self.request.retries < failures:
        raise self.retry(countdown=0.2)
    return number * 2
