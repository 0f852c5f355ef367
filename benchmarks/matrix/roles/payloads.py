"""The values that our rows and their baselines both send."""

import dataclasses
import os

import pydantic

from benchmarks.matrix.run import Row

ORDER = {"customer": "ada", "item": "coffee", "cents": 420, "quantity": 2, "tags": ["hot", "large"]}


@dataclasses.dataclass
class Order:
    customer: str
    item: str
    cents: int
    quantity: int
    tags: list[str]


class OrderModel(pydantic.BaseModel):
    customer: str
    item: str
    cents: int
    quantity: int
    tags: list[str]


def map_values(row: Row) -> dict[str, bytes]:
    return {f"key.{number}": os.urandom(row.size) for number in range(row.count)}
