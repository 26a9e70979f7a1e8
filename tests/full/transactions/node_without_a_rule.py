"""A node whose groups lack one of the rules that keep transactions serializable. Arguments: the rule, then those of `quorate`."""

import sys

from quorate.cli.main import main
from quorate.cluster.kv.locks import Rules

if __name__ == "__main__":
    setattr(Rules, sys.argv.pop(1), lambda self: False)
    sys.exit(main())
