"""Damage a checkpoint for the drill ``corrupt_checkpoint``.

The damage is real, and only a checksum can detect it.
"""

from keepstep.snapshot.checkpoint_format import PINNED, is_frozen
from workers.checkpoint.catalog import list_array_files
from workers.storage.folders import LocalFolder, open_folder

NEWEST_IS_PINNED = (
    "the newest intact checkpoint is pinned, so the drill must not damage it. "
    "Wait for the next one, or unpin it"
)


def corrupt_byte(url: str) -> str:
    """Change one byte in the checkpoint's largest file, and return a message that says which.

    We add 1 to the byte, so a second call does not undo the change. We spare the files of frozen
    (unchanging) arrays, because the previous checkpoint shares them. Raises ValueError if the
    checkpoint is pinned to keep it from deletion, else StateError or OSError.
    """
    folder = open_folder(url)
    if folder.size(PINNED) is not None:
        raise ValueError(NEWEST_IS_PINNED)
    largest = max(
        (file for file in list_array_files(url) if not is_frozen(file.name)),
        key=lambda file: file.bytes,
        default=None,
    )
    if largest is None:
        raise FileNotFoundError(f"{url} has no array file that the drill could damage")
    offset = largest.bytes // 2
    if isinstance(folder, LocalFolder):
        with folder.open(largest.name, "r+b") as file:
            file.seek(offset)
            (byte,) = file.read(1)
            file.seek(offset)
            file.write(bytes([(byte + 1) % 256]))
    else:  # an object store can only replace whole objects
        data = bytearray(b"".join(folder.read(largest.name)))
        data[offset] = (data[offset] + 1) % 256
        folder.write(largest.name, [bytes(data)])
    return f"byte {offset} of {largest.name} in {url} was changed"
