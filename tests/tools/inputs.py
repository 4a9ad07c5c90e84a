"""Writes a small random Llama to tiny/, and instructions to data/sums.json."""

import json
from pathlib import Path

import tokenizers
import transformers

byte_level = tokenizers.pre_tokenizers.ByteLevel
tokens = ["<s>", "</s>", "<pad>", *sorted(byte_level.alphabet())]
tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE({t: i for i, t in enumerate(tokens)}, []))
tokenizer.pre_tokenizer = byte_level(add_prefix_space=False)
tokenizer.decoder = tokenizers.decoders.ByteLevel()
transformers.PreTrainedTokenizerFast(
    tokenizer_object=tokenizer, bos_token="<s>", eos_token="</s>", pad_token="<pad>"
).save_pretrained("tiny")

transformers.set_seed(0)
config = transformers.LlamaConfig(
    vocab_size=len(tokens),
    hidden_size=16,
    intermediate_size=32,
    num_hidden_layers=2,
    num_attention_heads=2,
    attention_dropout=0.1,  # so that the weights depend on the random generators
    bos_token_id=0,
    eos_token_id=1,
    pad_token_id=2,
)
transformers.LlamaForCausalLM(config).save_pretrained("tiny")

# An epoch has 6 steps of 8 samples, so that a run enters a second one after its restart.
rows = [{"instruction": f"{i}+{7 * i}?", "input": "", "output": str(8 * i)} for i in range(48)]
Path("data").mkdir(exist_ok=True)
Path("data/sums.json").write_text(json.dumps(rows))
