"""Places 300 orders of 2 euros, spread over some time: python rush.py SECONDS"""

import sys
import time

import skein
from orders import place

waits: list[float] = []
with skein.connect() as client:
    for number in range(1, 301):
        start = time.monotonic()
        place(client, f"R-{number}", "Cy", 2)
        waits.append(time.monotonic() - start)
        time.sleep(float(sys.argv[1]) / 300)
print(f"{len(waits)} orders accepted; the slowest took {max(waits) * 1000:.0f} ms")
