"""Writes a tokenizer in the format of Llama 2, and an unchanged copy of torchtune's recipe."""

import subprocess

import sentencepiece

sentencepiece.SentencePieceTrainer.train(
    input="data/sums.json", model_prefix="tiny/tokenizer", model_type="char", minloglevel=2
)
subprocess.run(["tune", "cp", "full_finetune_distributed", "."], check=True)
