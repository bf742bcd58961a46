"""Prints the settings below /config/ whenever they change."""

import asyncio
import itertools
import json
import os
import sys
from urllib.parse import urlsplit

import aetcd

PREFIX = b"/config/"


class Settings:
    def __init__(self) -> None:
        self.values: dict[bytes, bytes] = {}
        self.revision = 0  # 0 while the keys have to be loaded

    def changed(self) -> None:
        # Keys and values are bytes, and need not be UTF-8.
        shown = {
            key.decode(errors="replace"): value.decode(errors="replace")
            for key, value in self.values.items()
        }
        print(json.dumps(shown, sort_keys=True, separators=(",", ":")), flush=True)

    async def follow(self, client: aetcd.Client) -> None:
        if self.revision == 0:
            found = await client.get_prefix(PREFIX)
            self.values = {kv.key: kv.value for kv in found}
            self.revision = found.header.revision
            print("loaded revision", self.revision, file=sys.stderr)
            self.changed()
        watch = await client.watch_prefix(PREFIX, start_revision=self.revision + 1)
        async for event in watch:
            if event.kind == aetcd.EventKind.DELETE:
                del self.values[event.kv.key]
            else:
                self.values[event.kv.key] = event.kv.value
            self.revision = event.kv.mod_revision
            self.changed()


async def main() -> None:
    settings = Settings()
    for endpoint in itertools.cycle(os.environ["ENDPOINTS"].split(",")):
        url = urlsplit(endpoint)
        try:
            async with aetcd.Client(url.hostname, url.port, timeout=5) as client:
                # A member that is frozen or cut off is silent, so move on regularly.
                await asyncio.wait_for(settings.follow(client), 30)
        except aetcd.RevisionCompactedError:
            settings.revision = 0
        except TimeoutError:
            continue
        except aetcd.ClientError as error:
            print("trying again:", error, file=sys.stderr)
            await asyncio.sleep(0.5)


if __name__ == "__main__":
    asyncio.run(main())
