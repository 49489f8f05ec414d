"""Serve a model from an actor: it is trained once, and tasks on all workers ask it which language a sentence is in.

The actor's process is killed on the way. It is constructed again, and every sentence still gets its answer.
"""

import math
import os
import signal
from collections import Counter

import zcluster

TEXTS = {
    "English": "the weather is nice and we would like to walk through the old town with our children this evening",
    "German": "das wetter ist schön und wir möchten heute abend mit unseren kindern durch die alte stadt gehen",
    "Spanish": "el tiempo es bueno y queremos caminar por la ciudad vieja con nuestros hijos esta tarde",
}
SENTENCES = {
    "we think that the train is late": "English",
    "wir denken dass der zug nicht kommt": "German",
    "creemos que el tren llega tarde": "Spanish",
}


def letter_pairs(text: str) -> list[str]:
    return [text[start : start + 2] for start in range(len(text) - 1)]


class LanguageModel:
    """A naive Bayes classifier over pairs of letters."""

    def __init__(self, texts: dict[str, str]) -> None:
        self.counts = {language: Counter(letter_pairs(text)) for language, text in texts.items()}
        self.served = 0

    def predict(self, sentence: str) -> str:
        self.served += 1
        return max(self.counts, key=lambda language: self.likelihood(language, sentence))

    def likelihood(self, language: str, sentence: str) -> float:
        counts = self.counts[language]
        return sum(math.log((counts[pair] + 0.1) / counts.total()) for pair in letter_pairs(sentence))

    def statistics(self) -> tuple[int, int]:
        return os.getpid(), self.served


def classify(sentence: str) -> str:
    """Clean a sentence on a worker, and ask the model."""
    return str(model.predict(sentence.lower().strip()).result())


with zcluster.LocalCluster(nodes=1, workers=2) as cluster, cluster.connect() as client:
    # A prediction may safely run twice, so calls that a crash interrupts are sent again.
    model = client.options(restarts=1, retries=1).actor(LanguageModel, TEXTS)
    first_pid, _ = model.statistics().result()

    requests = list(SENTENCES) * 100
    answers = []
    for answer in client.map(classify, requests, chunksize=10):
        answers.append(answer)
        if len(answers) == 30:
            os.kill(first_pid, signal.SIGKILL)
    second_pid, served = model.statistics().result()

for sentence, answer in zip(SENTENCES, answers, strict=False):
    print(f"{answer:>8}: {sentence}")
assert answers == [SENTENCES[sentence] for sentence in requests]
assert second_pid != first_pid
print(f"The model's process was killed; its successor gave {served} of the {len(answers)} answers.")
