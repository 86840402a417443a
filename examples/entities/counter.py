"""The smallest application of entities: a durable counter for each ID."""

from holdfast.entity import App, Context, handler

app = App()


@app.entity("counter")
class Counter:
    value = 0

    @handler
    async def add(self, ctx: Context, amount: int) -> int:
        self.value += amount
        return self.value

    @handler
    async def get(self, ctx: Context) -> int:
        return self.value


if __name__ == "__main__":
    app.run()
