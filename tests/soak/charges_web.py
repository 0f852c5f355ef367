"""The FastAPI service of charges.py. uvicorn runs it in the scenario's directory."""

import logging
import os
from pathlib import Path

from fastapi import FastAPI, HTTPException

from plumtree_quic import Node, PlumtreeError

logging.basicConfig(format="%(asctime)s %(process)d %(levelname)s %(message)s", level=logging.INFO)
Path("workers", str(os.getpid())).touch()

node = Node.from_env()
node.keep_for("billing", topics="charges", replicas="/node/billing")
app = FastAPI(lifespan=node.lifespan)


@app.post("/charges/{number}")
async def charge(number: int) -> None:
    try:
        await node.broadcast(b"secret charge %d" % number, "charges")
    except PlumtreeError as error:
        raise HTTPException(503, str(error))
