"""Small Hugging Face models, and batches for them."""

import torch
import transformers

SIZES = {"vocab_size": 31, "num_hidden_layers": 4, "hidden_size": 16, "num_attention_heads": 2}
SIZES |= {"initializer_range": 0.1, "bos_token_id": 1, "eos_token_id": 2}
LLAMA = {"intermediate_size": 21, "num_key_value_heads": 1}  # 21 and 31 give uneven shards
WINDOW = {"use_sliding_window": True, "sliding_window": 3, "max_window_layers": 1}
OPTIONS = {
    "llama": LLAMA,
    "qwen2": LLAMA | WINDOW,
    "gpt2": {"n_positions": 16, "attn_pdrop": 0, "embd_pdrop": 0, "resid_pdrop": 0},
}


def causal_lm(kind="llama", attention="sdpa", tied=True, **options):
    options = SIZES | OPTIONS[kind] | {"tie_word_embeddings": tied} | options
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(kind, **options)
    return transformers.AutoModelForCausalLM.from_config(config, attn_implementation=attention)


def batch_of(seed, rows=8, length=7, packed=False):
    """Rows of different lengths whose first row has no label, or rows of two packed texts."""
    random = torch.Generator().manual_seed(seed)
    tokens = torch.randint(3, 31, (rows, length), generator=random)
    lengths = torch.randint(2, length + 1, (rows, 1), generator=random)
    places = torch.arange(length).expand(rows, -1)
    if packed:
        return tokens, tokens, {"position_ids": places - lengths * (places >= lengths)}
    labels = tokens.masked_fill(places >= lengths, -100)
    labels[0] = -100
    mask = places < lengths
    mask[1::2, 1] = False  # unlike padding at the end, this changes the later tokens' outputs
    return tokens, labels, {"attention_mask": mask.long()}


def backward(model, tokens, labels, options, swap=False):
    """The loss and gradients of the model's own forward.  ``swap``: as CheckFree+ runs it."""
    count, total = (labels[:, 1:] != -100).sum(), 0
    if not swap:
        loss = model(tokens, labels=labels, use_cache=False, **options).loss
        loss.backward()
        return loss.detach()
    base, config = model.base_model, model.config
    name = "h" if hasattr(base, "h") else "layers"
    layers, kinds = getattr(base, name), getattr(config, "layer_types", None)
    for half, order in enumerate(([0, 1, 2, 3], [1, 0, 3, 2])):
        setattr(base, name, torch.nn.ModuleList(layers[i] for i in order))
        if kinds:
            config.layer_types = [kinds[i] for i in order]
        part = {
            k: v.chunk(2)[half] for k, v in dict(options, input_ids=tokens, labels=labels).items()
        }
        loss = model(**part, num_items_in_batch=count, use_cache=False).loss
        loss.backward()
        total += loss.detach()
    setattr(base, name, layers)
    if kinds:
        config.layer_types = kinds
    return total
