"""The back end of a search in notes by meaning: a service, a job and a consumer. `front.py` is its web front.

    pip install 'zcluster-local[search-example]'
    zcluster up && zcluster deploy notes --timeout 10m    # the first deploy downloads the model, 90 MB
    uvicorn front:app --timeout-graceful-shutdown 2

To use a folder with `tokenizer.json` and `onnx/model.onnx` instead, put NOTES_MODEL=FOLDER into the file of --env-file.
"""

import json
import os
from collections.abc import Mapping

import numpy as np

import zcluster
from zcluster.streams import Batch

# By default these libraries report their use to their makers. They read the variables when they are imported.
os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")
os.environ.setdefault("HF_HUB_DISABLE_TELEMETRY", "1")

MODEL = "Xenova/all-MiniLM-L6-v2"
TOKENS_MAX = 256


def model_file(name: str) -> str:
    from huggingface_hub import hf_hub_download

    folder = os.environ.get("NOTES_MODEL")
    return os.path.join(folder, name) if folder else hf_hub_download(MODEL, name)


@zcluster.service(retries=1)
class Embedder:
    def __init__(self) -> None:
        import onnxruntime  # only the replicas need the model's libraries
        from tokenizers import Padding, Tokenizer, Truncation

        tokenizer = Tokenizer.from_file(model_file("tokenizer.json"))
        tokenizer.padding, tokenizer.truncation = Padding(), Truncation(TOKENS_MAX)
        self.tokenizer = tokenizer.compile()
        self.model = onnxruntime.InferenceSession(model_file("onnx/model.onnx"))

    @zcluster.batched(size=32, wait=0.005)
    def embed(self, texts: list[str]) -> list[list[float]]:
        """A caller passes one text, and gets its vector: the mean of its tokens' vectors, scaled to length 1."""
        encodings = self.tokenizer.encode_batch(texts)
        ids = np.array([encoding.ids for encoding in encodings], np.int64)
        mask = np.array([encoding.attention_mask for encoding in encodings], np.int64)
        tokens = self.model.run(None, {"input_ids": ids, "attention_mask": mask, "token_type_ids": 0 * ids})[0]
        sums = (tokens * mask[:, :, None]).sum(axis=1)
        return (sums / np.linalg.norm(sums, axis=1, keepdims=True)).tolist()


@zcluster.job(retries=5, backoff=1)
def index(text: str) -> None:
    """Store a note with its vector, and append it to the stream `notes`."""
    run = zcluster.current_job()
    note = json.dumps({"text": text, "vector": run.client.service(Embedder).embed(text).result()}).encode()
    with run.transaction("store") as step:
        step.put(f"notes/{run.id}", note)
        run.client.stream("notes").append(note, transaction=step)


@zcluster.consumer("notes", group="relating", batch_size=32, dead_letters="notes.bad")
def relate(batch: Batch) -> None:
    """Announce each new note together with the most similar other one, exactly once."""
    stored = batch.client.kv.list("notes/")
    with batch.transaction() as step:
        for record in batch:
            note = json.loads(record.value)
            others = (text for text in closest(note["vector"], stored) if text != note["text"])
            event = {"text": note["text"], "related": next(others, None)}
            batch.client.stream("events").append(json.dumps(event).encode(), transaction=step)


def closest(vector: list[float], stored: Mapping[str, bytes]) -> list[str]:
    """Return the texts of the stored notes, the most similar first. A scan will do for some thousand notes."""
    notes = [json.loads(value) for value in stored.values()]
    return [note["text"] for note in sorted(notes, key=lambda note: -np.dot(vector, note["vector"]))]
