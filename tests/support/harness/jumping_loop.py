"""An event loop that never sleeps: its clock jumps to the next timer."""

import asyncio
import selectors


class JumpingLoop(asyncio.SelectorEventLoop):
    def __init__(self, now_s):
        self.now_s = now_s
        loop = self

        class Selector(selectors.DefaultSelector):
            def select(self, timeout=None):
                if timeout:
                    loop.now_s += timeout + 1e-6
                return super().select(None if timeout is None else 0)

        super().__init__(Selector())

    def time(self):
        return self.now_s


def run_jumping(coroutine, start_s):
    with asyncio.Runner(loop_factory=lambda: JumpingLoop(start_s)) as runner:
        return runner.run(coroutine)
