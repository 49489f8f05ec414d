"""`Parallel` returns results in order and raises a call's own exception."""

from joblib import Parallel, delayed
from pools import backend

with backend():
    print(Parallel(n_jobs=2)(delayed(pow)(number, 2) for number in range(30)))
    try:
        Parallel(n_jobs=2)(delayed(int)(text) for text in "12x4")
    except ValueError as error:
        print(error)
