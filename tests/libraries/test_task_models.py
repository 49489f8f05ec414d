"""A task evaluates a PyTorch model with the weights that it had at the submit, or raises."""

from tests.integration.tasks.scripts import check

NET = """
    import warnings, torch
    torch.manual_seed(0)
    SMALL, LARGE, SCALE = torch.nn.Linear(4, 4), torch.nn.Linear(3000, 3000), torch.ones(1)
    with warnings.catch_warnings(action="ignore"):
        TRACED = torch.jit.trace(torch.nn.Linear(4, 4), torch.ones(4))
    def small(): return (SMALL(torch.ones(4)) * SCALE).tolist()
    def large(): return LARGE.weight[0, :3].tolist()
    def traced(): return TRACED(torch.ones(4)).tolist()
    def train(model):
        for weights in model.parameters(): weights.data.mul_(2)
"""


def test_a_module_s_model_follows_the_training(tmp_path):
    text = """
        import net
        if __name__ == "__main__":
            for _ in range(3):
                assert (run(net.small), run(net.large)) == (net.small(), net.large())
                net.train(net.SMALL)
                net.train(net.LARGE)
                net.SCALE.add_(1)
    """
    check(tmp_path, text, net=NET)


def test_an_optimizer_goes_on_training_its_model(tmp_path):
    module = """
        import torch
        model = torch.nn.Linear(2, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.5)
        def step(model, optimizer):
            before = model.bias.item()
            optimizer.zero_grad()
            model(torch.ones(2)).sum().backward()
            optimizer.step()
            return round(before, 4), round(model.bias.item() - before, 4)
    """
    text = """
        import torch, net
        model = torch.nn.Linear(2, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.5)
        if __name__ == "__main__":
            run(lambda: bool(model.eval()))
            for task in [lambda: net.step(net.model, net.optimizer), lambda: net.step(model, optimizer)] * 2:
                assert run(task) == task()
                task()
    """
    check(tmp_path, text, net=module)


def test_a_traced_model_raises_once_it_is_trained(tmp_path):
    text = """
        import net, zcluster
        if __name__ == "__main__":
            assert run(net.traced) == net.traced()
            net.train(net.TRACED)
            try:
                run(net.traced)
            except zcluster.Unpicklable as error:
                assert "net.TRACED" in str(error), error
            else:
                raise AssertionError("no error")
            assert run(net.small) == net.small()
    """
    check(tmp_path, text, net=NET)


def test_an_initializer_does_not_keep_the_old_weights(tmp_path):
    text = """
        import os, torch, net, zcluster
        model = torch.nn.Linear(4, 4)
        def both(): return net.small(), model(torch.ones(4)).tolist()
        if __name__ == "__main__":
            with zcluster.Executor(1, initializer=os.getpid) as pool:
                for _ in range(3):
                    assert pool.submit(both).result() == both()
                    net.train(net.SMALL)
                    net.train(model)
    """
    check(tmp_path, text, net=NET)
