"""For warm images: the decoders that each of ftrain's processes would build on first use."""

from ftrain.comms import wire

for name, message in wire._types.items():
    wire._decoder(name)
    wire._is_fully_typed(message)
