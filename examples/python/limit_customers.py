"""Give each customer two jobs at a time and 10 calls a second, or more on the `_pro` plan.

`sync` is a parent, which holds a grant while it waits for its children. The parents may hold only
20 workers, which leaves 80 for the children.
"""

import asyncio

from raftalloc import ResourceManager

PLANS = {"acme": "", "bolt": "", "zeta": "_pro"}


async def set_up(manager):
    await manager.register_node("workers", {"job": 100}, provider=True)
    await manager.set_quota("parent", {"job": 20}, agent_allocations_max=1)
    await manager.set_quota("parent_pro", {}, parent="parent", agent_allocations_max=2)
    await manager.set_quota("child", {}, agent_allocations_max=2)
    await manager.set_quota("child_pro", {}, parent="child", agent_allocations_max=8)
    for quota, rate in (("root", "10/s"), ("child_pro", "50/s")):
        await manager.set_rate_limit("crm", requests=rate, quota=quota, each_agent=True)


async def call_crm(_customer):
    await asyncio.sleep(0.05)


async def fetch_page(manager, customer):
    who = {"agent_type": "child" + PLANS[customer], "agent_id": customer}
    async with (
        manager.acquire({"job": 1}, **who, wait=True),
        manager.rate_limiter("crm", **who).acquire(),
    ):
        await call_crm(customer)


async def sync(manager, customer):
    who = {"agent_type": "parent" + PLANS[customer], "agent_id": customer}
    async with manager.acquire({"job": 1}, **who, wait=True):
        await asyncio.gather(*(fetch_page(manager, customer) for _ in range(6)))
    print("synced", customer)


async def main():
    async with ResourceManager(data_dir="data") as manager:
        await set_up(manager)
        await asyncio.gather(*(sync(manager, customer) for customer in [*PLANS] * 3))


if __name__ == "__main__":
    asyncio.run(main())
