"""The set-up file methods of `ResourceManager`."""

import logging
from pathlib import Path

from raftalloc.base.installation import require_complete
from raftalloc.client.model.setup import ConfigChange
from raftalloc.config import load_config
from raftalloc.manager.base import ManagerBase

_log = logging.getLogger(__name__)


class SetupMixin(ManagerBase):
    """Export and apply the whole set-up. The server's modules are slow to import, so that is deferred."""

    async def export_config(self) -> str:
        """Return the set-up as the text of a YAML file. It has no secrets.

        Discovered and elastic nodes and unnamed reservations are left out. So are sections that the
        caller may not read, with a logged warning.
        """
        require_complete("export_config")
        from raftalloc.config.writer import to_yaml
        from raftalloc.server.setup.sections import export_setup

        return to_yaml(await export_setup(self._client, _log.warning))

    async def apply_config(
        self, path: str | Path, *, prune: bool = False, dry_run: bool = False
    ) -> list[ConfigChange]:
        """Make the cluster match a set-up file. It is safe to repeat, also after a failure.

        Args:
            path: A YAML, TOML or JSON file.
            prune: Also delete the objects that the file omits, in the sections that it has.
            dry_run: Only return the changes.

        Returns:
            The changes, in the order in which they are made.

        Raises:
            ConfigError: The file is invalid. Nothing was changed.
            Rejected: The cluster rejected a change. Others may have been made.
        """
        require_complete("apply_config")
        from raftalloc.manager.change_warnings import check_budgets, read_quotas
        from raftalloc.server.setup.plan import Plan

        plan = Plan(load_config(path, {}, embedded=True), prune=prune)
        await plan.compare(self._client)
        plan.check_reservations()
        await plan.check_budgets(self._client)
        rejections = []
        if not dry_run:
            await plan.check_allowed(self._client)
            await self._connect().flush_limiters()
            before = await read_quotas(self._client)
            rejections = await plan.apply(self._client, lambda change: _log.info("%s", change))
            after = await read_quotas(self._client)
            for warning in await check_budgets(self._client, before, after):
                _log.warning("%s", warning)
        for problem in (*plan.notes, *rejections[1:]):
            _log.warning("%s", problem)
        if rejections:
            raise rejections[0]
        return plan.changes
