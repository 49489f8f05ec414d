"""A stand-in for `NodeFiles`, for transfers of checkpoints that name no files."""

from collections.abc import Callable, Sequence

from zcluster.base.owned_files import OwnedFile
from zcluster.node.files.fetch import ABSENT, FileReply, FileRequest


class NoFiles:
    def serve(self, request: FileRequest, reply: Callable[[FileReply, bytes], None]) -> None:
        reply(FileReply(request, ABSENT), b"")

    def obtain(
        self, files: Sequence[OwnedFile], sender: int, progress: Callable[[int], None], ready: Callable[[], None]
    ) -> None:
        assert not files
        ready()

    def release(self) -> None:
        pass
