"""Makes every call with the package from openapi-python-client, and prints what it has seen: every_call.py URL TOKEN"""

import io
import json
import sys
from importlib import import_module

from generated import AuthenticatedClient, models
from generated.types import File

url, token = sys.argv[1:]
client = AuthenticatedClient(url, token, timeout=90, httpx_args={"trust_env": False})


def request(operation, *path, **options):
    answer = import_module(f"generated.api.default.{operation}").sync_detailed(*path, client=client, **options)
    assert answer.status_code < 300, answer.parsed.detail
    return answer.parsed or answer.status_code


def file(content):
    return File(io.BytesIO(content), "a.bin")


seen = {"health": request("health")}

revision = request("put_key", "py/a b", body=file(b"tea")).revision
seen["put_key"] = revision > 0
seen["get_key"] = request("get_key", "py/a b").payload.read().decode()
seen["list_keys"] = request("list_keys", prefix="py/").items[0].value
seen["delete_key"] = request("delete_key", "py/a b")
seen["watch"] = request("watch", prefix="py/", since=revision - 1, limit=1).count("data: ")
transaction = models.Transaction(then=[models.Increment(models.IncrementOp.INCREMENT, "py/n")])
seen["transact"] = request("transact", body=transaction).results[0]["number"]

request("append_records", "py", body=file(b"one"))
seen["append_records"] = request("append_records", "py", body=models.RecordList([models.NewRecord("two")])).offset
seen["read_records"] = [record.value for record in request("read_records", "py").records]

job = request("enqueue", body=models.Enqueue("vision:echo_message", args=["go"]))
seen["enqueue"] = job.queue
seen["send"] = request("send", job.id, "go", body=[7]).sent
seen["get_job"] = request("get_job", job.id, wait=60).result
seen["cancel"] = request("cancel", job.id).cancelled

form = models.CallFilesBody()
form["picture"] = file(b"form")
seen["call"] = [
    request("call", "Vision", "items", body=models.Arguments([{"width": 2}]), collect=True).result,
    request("call", "Vision", "mirror", body=file(b"raw")).result,
    request("call", "Vision", "mirror", body=form).result,
]
print(json.dumps(seen))
