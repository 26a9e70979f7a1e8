"""A service with a durable saga that can be made stuck or failing, for the tests of the operator's tools."""

from quorate.transactions import Coordinator, branch_key
from tests.support.waiting import until

SECRET = "a-secret-value"


class Shop:
    """A run with the fault "stuck", "failing" or "late" (stuck after its commit) has it until `is_fixed` is set."""

    def __init__(self, endpoints, *, version=1):
        coordinator = self.coordinator = Coordinator(endpoints, service="shop")
        self.is_fixed = False
        self.released, self.shipped, self.recalled = [], [], []

        @coordinator.action(backoff=0.001, backoff_max=0.2)
        async def reserve(id, fault, secret):
            if fault == "failing" and not self.is_fixed:
                raise ConnectionError("the <warehouse> is down")
            return secret

        @reserve.cancel
        async def release(id, fault, secret):
            self.released.append(id)

        @coordinator.action
        async def ship():
            self.shipped.append(branch_key())

        @ship.cancel
        async def recall():
            self.recalled.append(branch_key())

        @coordinator.saga("checkout", version=version, timeout=3600)
        async def checkout(saga, fault, secret):
            await reserve(saga.id, fault, secret)
            if fault == "late":
                await saga.commit()
            if fault in ("stuck", "late") and not self.is_fixed:
                raise ValueError("a faulty <release>")
            receipt = await saga.wait("paid")
            await ship()
            return receipt

        self.checkout = checkout

    async def start(self, id, fault=""):
        """Starts a run, and returns its gid once it has the fault or waits for its signal."""
        await self.checkout.start(id, fault, SECRET)
        return await self.reaches(id, fault)

    async def reaches(self, id, fault=""):
        async def gid():
            status = await self.checkout.get(id).status()
            if fault == "failing":
                return status.steps and status.steps[0].attempt_count >= 10 and status.gid
            return (status.state == "stuck" if fault else status.state == "waiting" and status.steps[-1].kind == "wait") and status.gid

        return await until(gid, f"{id} is {fault or 'waiting'}")
