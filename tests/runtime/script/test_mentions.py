"""The search for mentioned names reads the code that may run, and no other."""

from ftrain.runtime.script.flow.mentions import Mentions


def test_annotations_do_not_lead_to_a_classs_other_methods():
    class Card:
        losses: list

        def __call__(self):
            return self.scale

        def table(self):
            return self.losses

    mentions = Mentions({__name__.partition(".")[0]})
    mentions.follow((), [Card()])
    assert mentions.names == {"scale"}
