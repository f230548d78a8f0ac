"""Follows the catalog's prices, and answers questions about them."""

import asyncio

import skein

prices: dict[str, str] = {}


async def follow(client: skein.aio.Client) -> None:
    async with client.consumer("pricing") as changes:
        async for change in changes:
            product = change.message.key.decode().removesuffix(".price")
            prices[product] = change.message.text
            print(f"[pricing] {product} now costs {prices[product]} euros")
            change.ack()


async def quote(request: skein.Message) -> str:
    if request.text not in prices:
        raise skein.ErrorReply("unknown-product", f"we sell no {request.text}")
    return f"{prices[request.text]} euros"


async def main() -> None:
    async with skein.aio.connect() as client:
        await client.create_queue("quotes")
        await asyncio.gather(follow(client), client.serve("quotes", quote))


asyncio.run(main())
