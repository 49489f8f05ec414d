"""An alias of `zcluster.client.kv.transaction`, kept for programs that import this path."""

from zcluster.client.kv.transaction import AsyncTransaction, Branch, Transaction, TransactionResult

__all__ = ["AsyncTransaction", "Branch", "Transaction", "TransactionResult"]
