"""The entity application of the console's tests. Its `charge` always fails, with the given reason."""

from holdfast.entity import App, handler

app = App()


@app.entity("order")
class Order:
    item = ""

    @handler
    async def place(self, ctx, item):
        self.item = item
        ctx.set_timer(item[:100], 86400, "charge", "the order has expired")

    @handler
    async def charge(self, ctx, reason):
        raise RuntimeError(reason)


if __name__ == "__main__":
    app.run()
