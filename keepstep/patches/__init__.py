"""The registry of all that KeepStep changes in other libraries, and of the private names that it
uses there.

``patch`` has the mechanism. Each other module is a table of ``LibraryPatch`` constants for one
family of libraries, and imports no framework.
"""

from importlib import import_module
from pkgutil import iter_modules

from keepstep.patches.patch import LibraryPatch


def list_patches() -> list[LibraryPatch]:
    """Return the patches of all tables, sorted by name."""
    tables = [import_module(f"{__name__}.{module.name}") for module in iter_modules(__path__)]
    patches = {
        value
        for table in tables
        for value in vars(table).values()
        if isinstance(value, LibraryPatch)
    }
    return sorted(patches, key=lambda patch: patch.name)
