"""Stored pickles name this module: a `TransactionResult` in a `Dict`, for example."""

from zcluster.client.kv.transaction import AsyncTransaction, Branch, Transaction, TransactionResult

__all__ = ["AsyncTransaction", "Branch", "Transaction", "TransactionResult"]
