"""`map` yields in order, stops at the shortest input, and raises a call's exception at that call's place."""

from pools import Pool


def divide(top, bottom):
    return top // bottom


if __name__ == "__main__":
    with Pool(2) as pool:
        print(list(pool.map(divide, range(100, 200), range(1, 9))))
        try:
            for quotient in pool.map(divide, [6, 6, 6, 6], [1, 2, 0, 3]):
                print(quotient)
        except ZeroDivisionError as error:
            print(type(error).__name__)
